--#include writable
-- Checks whether we still hold the lock, without modifying it.
-- KEYS[1] lock key
-- ARGV[1] value
-- Returns the key's PTTL (-1 if it has no TTL), REMOVED if the key does not exist, or STOLEN if it
-- holds another value.
local REMOVED, STOLEN = -2, -3
local held = redis.pcall('GET', KEYS[1])
-- A replica's data may be stale, so even a positive answer must come from a writable server.
ensure_authoritative(held, ARGV[1])
if held == ARGV[1] then
  return redis.call('PTTL', KEYS[1])
end
return held and STOLEN or REMOVED
