--#include writable queue holders weight
-- Transfers the lock from its current holder to another value. The new holder gets the same weight,
-- a full TTL and a new fencing token. Safe to retry with the same value.
-- KEYS as in acquire.lua
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] minimum token (wall clock, us)
-- ARGV[4] the current holder's value   ARGV[5] to ARGV[7] as ARGV[3] to ARGV[5] in release.lua
-- Returns {ADOPTED, fencing token}, {STOLEN, 0} if the key holds something else, {REMOVED, 0} if
-- ARGV[4] is no longer a holder, or {BAD_COUNTER, 0}.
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
-- A server that is out of memory only checks a script's first write. This one is an HDEL, which
-- needs no memory, so all later writes are allowed too.
ensure_writable(value)
if lacks_weight(KEYS[5], from, ARGV[7]) then
  take_out(from)
  return {REMOVED, 0}
end
give_back(ARGV[5], ARGV[6])
-- This must run before the transfer, because fence_of reads the weight to find out whether a writer
-- was downgraded.
local fence = fence_of(ARGV[3], 1, from, is_held)
if not fence then
  return {BAD_COUNTER, 0}
end
if from == value then
  is_held = extend(value, now, ARGV[2], ARGV[7])
else
  is_held = replace(from, value, now, ARGV[2], ARGV[7])
end
if not is_held then
  take_out(value)
  return {REMOVED, 0}
end
return {ADOPTED, fence}
