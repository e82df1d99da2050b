-- Takes the lock if it is free, for the scripts that include this file.
-- KEYS[1] lock key
-- ARGV[1] value   ARGV[2] ttl, ms
-- Sets `holder` to the value that has the lock, if it was not free. Fails if the key has another type.
local holder
if redis.REDIS_VERSION_NUM then
  -- From version 7.0 on, SET can return the old value. For a free lock, that is nil, which is faster to
  -- return than 'OK'.
  holder = redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2], 'GET')
else
  -- The SET NX of Kvrocks overwrites a key of another type, so the key is read first.
  local found = redis.pcall('GET', KEYS[1])
  if type(found) == 'table' then
    -- No hash has this field. A server that may not write raises its own error: see writable.lua.
    redis.call('HDEL', KEYS[1], ARGV[1])
    return found
  end
  holder = not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) and (found or '')
end
