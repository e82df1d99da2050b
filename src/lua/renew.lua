-- Extends the lock if we still hold it. Never shortens the TTL or creates the key.
-- KEYS[1] lock key
-- ARGV[1] value   ARGV[2] ttl, ms
-- Returns EXTENDED, STOLEN if the key holds another value, or REMOVED if it does not exist.
local EXTENDED, STOLEN, REMOVED = 1, 0, -1
local held = redis.pcall('GET', KEYS[1])
if held == ARGV[1] then
--#include at_least
  -- Write even if the TTL is already long enough, because only a writable server can be trusted.
  if redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ARGV[2])) == 0 then
    return REMOVED
  end
  -- Read the key after the last write, so that the server keeps notifying this client of changes.
  redis.call('EXISTS', KEYS[1])
  return EXTENDED
end
--#include writable
ensure_authoritative(held, ARGV[1])
return held and STOLEN or REMOVED
