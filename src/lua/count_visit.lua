-- Counts the calls that reach this server, to find out whether a proxy spreads them over several.
-- KEYS[1] any unused name, by which a proxy chooses the server   KEYS[2] or ARGV[2] the count
-- ARGV[1] how many calls there are. The last one deletes the count, if all reach this server.
-- Returns how many calls have reached this server, including this one, or 0 if the server may not write.
local count = KEYS[2] or ARGV[2]
local visits = (tonumber(redis.pcall('GET', count)) or 0) + 1
local written
if visits < tonumber(ARGV[1]) then
  written = redis.pcall('SET', count, string.format('%.0f', visits), 'PX', '10000')
else
  written = redis.pcall('DEL', count)
end
return type(written) == 'table' and written.err and 0 or visits
