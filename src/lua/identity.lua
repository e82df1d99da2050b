-- Returns a string that identifies this server, without modifying anything. It consists of the
-- address of a Lua table, which the operating system randomizes and Redis 8.12 hides, and the run_id
-- if the user is allowed to run INFO.
-- KEYS[1] any unused name, which a proxy uses for routing
local info = redis.pcall('INFO', 'server')
return tostring(redis) .. (type(info) == 'string' and string.match(info, 'run_id:%x+') or '')
