--#include up_to_date
-- Returns who has the lock, for a watch. The server tracks each of KEYS, so the lock key is the only one.
-- KEYS[1] lock key
-- Returns what holder.lua does, but no waiters, and no time of the grant.
local value = redis.call('GET', KEYS[1])
if value then
  return {{0}, value, redis.call('PTTL', KEYS[1]), ''}
end
return {{0}}
