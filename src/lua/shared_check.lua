--#include shared_lease writable waiters weight
-- Checks whether a share of a shared lock is ours. Changes nothing.
-- KEYS as in shared_renew.lua
-- ARGV[1] value   ARGV[2] its weight
-- Returns the time until its lease ends, ms, REMOVED (no longer a holder) or STOLEN (the key holds
-- something else).
local REMOVED, STOLEN = -2, -3
local ends = redis.pcall('ZSCORE', KEYS[1], ARGV[1])
-- A replica's data can be out of date, so even "ours" counts only from a server that may write.
ensure_authoritative(ends, ARGV[1])
if type(ends) == 'table' then
  return STOLEN
elseif lacks_weight(KEYS[5], ARGV[1], ARGV[2]) then
  return REMOVED
end
local rest = tonumber(ends or 0) - math.floor(server_time() / 1000)
return rest > 0 and math.ceil(math.min(rest, MAX_LEASE)) or REMOVED
