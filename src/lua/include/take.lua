-- Sets the lock key with SET NX if the lock is free.
-- KEYS[1] lock key
-- ARGV[1] value   ARGV[2] ttl, ms
-- If the lock was not free, sets `holder` to the holder's value. Fails if the key has the wrong
-- type.
local holder
if redis.REDIS_VERSION_NUM then
  -- On Redis 7.0 and later, SET can return the old value. For a free lock this is nil, which is
  -- faster to return than 'OK'.
  holder = redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2], 'GET')
else
  -- Read the key first, because on Kvrocks SET NX overwrites a key of another type.
  local found = redis.pcall('GET', KEYS[1])
  if type(found) == 'table' then
    -- This HDEL changes nothing, because no hash has this field. It makes a server that is not
    -- writable raise its own error instead (see writable.lua).
    redis.call('HDEL', KEYS[1], ARGV[1])
    return found
  end
  holder = not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) and (found or '')
end
