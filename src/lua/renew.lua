-- Extends the lock if it is ours. Never shortens or creates it.
-- KEYS[1] lock key
-- ARGV[1] value   ARGV[2] ttl, ms
-- Returns EXTENDED, STOLEN (another value) or REMOVED (no such key).
local EXTENDED, STOLEN, REMOVED = 1, 0, -1
local held = redis.pcall('GET', KEYS[1])
if held == ARGV[1] then
--#include at_least
  -- Written even if the key already lives that long: a reply counts only from a server that may write.
  redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ARGV[2]))
  -- A read after the last write, so that the server continues to notify this client of changes.
  redis.call('EXISTS', KEYS[1])
  return EXTENDED
end
--#include writable
ensure_authoritative(held, ARGV[1])
return held and STOLEN or REMOVED
