--#include up_to_date
-- Returns the lock's holder to a watcher. Only the lock key is declared, because the server tracks
-- every key in KEYS.
-- KEYS[1] lock key
-- Returns the same reply as holder.lua, but without the waiters or the time of the grant.
local value = redis.call('GET', KEYS[1])
if value then
  return {{0}, value, redis.call('PTTL', KEYS[1]), ''}
end
return {{0}}
