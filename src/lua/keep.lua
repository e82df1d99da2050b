--#include places writable queue holders weight
-- Called when a handover window ends or runs out of fencing tokens. Passes the lock on if there is a
-- waiter in the queue. Otherwise, extends it to a full TTL and reserves new tokens. Only used for
-- exclusive locks.
-- ARGV[1] value   ARGV[2] this connection's channel
-- ARGV[3], ARGV[4] as in release.lua, or empty if there are no tokens to give back
-- ARGV[5] minimum token (wall clock, us)   ARGV[6] ttl, ms
-- ARGV[7] number of fencing tokens to reserve   ARGV[8] the holder's weight
-- ARGV[9] present if the window has not ended, so that the lock is kept even if there are waiters
-- Returns {KEPT, first fencing token}, {PASSED_ON, 0}, {NOT_OURS, 0} or {BAD_COUNTER, 0}.
local KEPT, PASSED_ON, NOT_OURS, BAD_COUNTER = 1, 0, -1, 3
local value = ARGV[1]
local micros = server_time()
local now = math.floor(micros / 1000)
local is_ours, failure = holds(value, now)
if not is_ours then
  ensure_authoritative(failure, value)
  return {NOT_OURS, 0}
end
if lacks_weight(KEYS[5], value, ARGV[8]) then
  ensure_writable(value)
  take_out(value)
  let_in(micros, nil, ARGV[2])
  return {NOT_OURS, 0}
end
local first = not ARGV[9] and first_waiter(now)
if first and first ~= '' then
  is_ours, failure = take_out(value)
  if not is_ours then
    ensure_authoritative(failure, value)
    return {NOT_OURS, 0}
  end
  give_back(ARGV[3], ARGV[4])
  let_in(micros, nil, ARGV[2])
  return {PASSED_ON, 0}
end
-- A server that is out of memory only checks a script's first write. This one is an HDEL, which
-- needs no memory, so all later writes are allowed too.
ensure_writable(value)
give_back(ARGV[3], ARGV[4])
local fence = fence_of(ARGV[5], ARGV[7], value)
if not fence then
  return {BAD_COUNTER, 0}
end
if not extend(value, now, ARGV[6], ARGV[8]) then
  take_out(value)
  return {NOT_OURS, 0}
end
return {KEPT, fence}
