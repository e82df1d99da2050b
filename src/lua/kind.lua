--#include shared_family
-- Reports what a key holds. Used in the error message when a lock finds unexpected data in its key.
-- KEYS[1] the key
-- Returns 'nothing', 'string', 'hash', 'semaphore', 'rwlock', 'zset' (any other sorted set) or
-- 'other'.
if type(redis.pcall('GET', KEYS[1])) == 'string' then
  return 'string'
end
local first = redis.pcall('ZRANGE', KEYS[1], '0', '0')
if first.err then
  local field = redis.pcall('HGET', KEYS[1], '')
  return type(field) == 'table' and 'other' or 'hash'
end
if not first[1] then
  return 'nothing'
end
return FAMILY[string.sub(first[1], 1, 7)] or 'zset'
