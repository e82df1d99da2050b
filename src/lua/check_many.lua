--#include writable
-- Checks whether several locks are ours. Changes nothing.
-- KEYS lock keys
-- ARGV the value for each key
-- Returns for each key what check.lua does, or UNREADABLE. So an error about one lock does not affect
-- the others.
local REMOVED, STOLEN, UNREADABLE = -2, -3, -4
local replies = {}
-- A replica's data can be out of date, so even "ours" counts only from a server that may write.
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
