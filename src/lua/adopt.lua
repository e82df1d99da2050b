--#include writable queue holders weight
-- Transfers the lock from the value that has it to another one, which gets the same weight, a full
-- TTL and a new fencing token. Idempotent for a value.
-- KEYS as in acquire.lua
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] floor of the token (wall clock, us)
-- ARGV[4] the value that has the lock   ARGV[5] to ARGV[7] as ARGV[3] to ARGV[5] in release.lua
-- Returns {ADOPTED, fencing token}, {STOLEN, 0} (the key holds something else), {REMOVED, 0} (ARGV[4]
-- is no longer a holder), or {BAD_COUNTER, 0}.
local ADOPTED, STOLEN, REMOVED, BAD_COUNTER = 1, 0, -1, 3
local value, from = ARGV[1], ARGV[4]
local now = math.floor(server_time() / 1000)
if holds(value, now) then
  from = value
end
local is_held, failure = holds(from, now)
if not is_held then
  ensure_authoritative(failure, value)
  return {failure and STOLEN or REMOVED, 0}
end
-- The first write. HDEL is allowed without free memory, and so are all later writes of the script.
ensure_writable(value)
if lacks_weight(KEYS[5], from, ARGV[7]) then
  take_out(from)
  return {REMOVED, 0}
end
give_back(ARGV[5], ARGV[6])
-- fence_of reads the weight to see whether a writer was downgraded, so it runs before the transfer.
local fence = fence_of(ARGV[3], 1, from, is_held)
if not fence then
  return {BAD_COUNTER, 0}
end
if from == value then
  extend(value, now, ARGV[2])
else
  replace(from, value, now, ARGV[2])
end
return {ADOPTED, fence}
