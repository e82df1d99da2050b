--#include writable
-- Checks whether we still hold several locks, without modifying them.
-- KEYS lock keys
-- ARGV the value for each key
-- Returns one item per key: the same reply as check.lua, or UNREADABLE if reading the key failed.
-- This keeps an error on one lock from affecting the others.
local REMOVED, STOLEN, UNREADABLE = -2, -3, -4
local replies = {}
-- A replica's data may be stale, so even a positive answer must come from a writable server.
ensure_writable(ARGV[1])
for i, key in ipairs(KEYS) do
  local held = redis.pcall('GET', key)
  if held == ARGV[i] then
    replies[i] = redis.call('PTTL', key)
  else
    replies[i] = is_failure(held) and UNREADABLE or held and STOLEN or REMOVED
  end
end
return replies
