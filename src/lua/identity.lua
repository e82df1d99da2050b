-- Returns a text that identifies this server: the address of a table, which the operating system
-- chooses at random, and the run_id if the user may run INFO. Changes nothing.
-- KEYS[1] any unused name, by which a proxy chooses the server
local info = redis.pcall('INFO', 'server')
return tostring(redis) .. (type(info) == 'string' and string.match(info, 'run_id:%x+') or '')
