-- Tries each command that the scripts need, to find out which ones fail. The usual cause is a
-- missing ACL permission. Nothing is written, because the key does not exist.
-- KEYS[1] or ARGV[1] a key name. It is passed in ARGV[1] if the user cannot access the key. The
-- result is the same, because the server checks the command permission first.
-- ARGV[2] onwards: additional commands to check
-- Returns a flat list with the name and the error of each command that failed.
local name = KEYS[1] or ARGV[1]
local calls = {
  {'DEL', name}, {'EXISTS', name}, {'GET', name}, {'HDEL', name, 'x'}, {'HGET', name, 'x'},
  -- This HSET is missing a value, so it writes nothing. The server checks permissions first.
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
