-- Calls the commands that the scripts need, to find out which of them fail, usually because the
-- user may not run them. Nothing is written: there is no key of this name.
-- KEYS[1] or ARGV[1] a name, in ARGV[1] if the user may not access this key. The server checks the
-- permission for the command first, so the result is the same.
-- ARGV[2] onwards: more commands to check
-- Returns the name and the error of each command that failed, one after the other.
local name = KEYS[1] or ARGV[1]
local calls = {
  {'DEL', name}, {'EXISTS', name}, {'GET', name}, {'HDEL', name, 'x'}, {'HGET', name, 'x'},
  -- HSET lacks a value, so it writes nothing. The server checks the permissions before it notices.
  {'HSET', name, 'x', 'x', 'x'}, {'PEXPIRE', name, '1'}, {'PTTL', name}, {'SET', name, 'x', 'XX'},
  {'TIME'}, {'ZADD', name, 'XX', '1', 'x'}, {'ZPOPMIN', name}, {'ZRANGE', name, '0', '0'},
  {'ZREM', name, 'x'},
}
local more = {ZCARD = {'ZCARD', name}, ZSCORE = {'ZSCORE', name, 'x'}}
for i = 2, #ARGV do
  calls[#calls + 1] = more[ARGV[i]]
end
local failed = {}
for _, call in ipairs(calls) do
  local reply = redis.pcall(unpack(call))
  if type(reply) == 'table' and reply.err then
    failed[#failed + 1] = call[1]
    failed[#failed + 1] = reply.err
  end
end
return failed
