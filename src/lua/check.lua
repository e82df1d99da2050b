--#include writable
-- Checks whether the lock is ours. Changes nothing.
-- KEYS[1] lock key
-- ARGV[1] value
-- Returns its PTTL (-1 without one), REMOVED (no such key) or STOLEN (another value).
local REMOVED, STOLEN = -2, -3
local held = redis.pcall('GET', KEYS[1])
-- A replica's data can be out of date, so even "ours" counts only from a server that may write.
ensure_authoritative(held, ARGV[1])
if held == ARGV[1] then
  return redis.call('PTTL', KEYS[1])
end
return held and STOLEN or REMOVED
