-- Counts the calls that reach this server, to detect a proxy that spreads them over several
-- servers.
-- KEYS[1] any unused name, which the proxy uses for routing   KEYS[2] or ARGV[2] key of the count
-- ARGV[1] total number of calls. If all of them reach this server, the last one deletes the count.
-- Returns the number of calls that have reached this server, including this one, or 0 if the server
-- is not writable.
local count = KEYS[2] or ARGV[2]
local visits = (tonumber(redis.pcall('GET', count)) or 0) + 1
local written
if visits < tonumber(ARGV[1]) then
  written = redis.pcall('SET', count, string.format('%.0f', visits), 'PX', '10000')
else
  written = redis.pcall('DEL', count)
end
return type(written) == 'table' and written.err and 0 or visits
