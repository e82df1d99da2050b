--#include shared_lease writable waiters weight
-- Checks whether we still hold our share of a shared lock, without modifying it.
-- KEYS as in shared_renew.lua
-- ARGV[1] value   ARGV[2] its weight
-- Returns the time left on the lease in ms, REMOVED if the value is no longer a holder, or STOLEN
-- if the key holds something else.
local REMOVED, STOLEN = -2, -3
local ends = redis.pcall('ZSCORE', KEYS[1], ARGV[1])
-- A replica's data may be stale, so even a positive answer must come from a writable server.
ensure_authoritative(ends, ARGV[1])
if type(ends) == 'table' then
  return STOLEN
elseif lacks_weight(KEYS[5], ARGV[1], ARGV[2]) then
  return REMOVED
end
local rest = tonumber(ends or 0) - math.floor(server_time() / 1000)
return rest > 0 and math.ceil(math.min(rest, MAX_LEASE)) or REMOVED
