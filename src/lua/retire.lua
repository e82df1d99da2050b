--#include places writable queue holders weight
-- Releases the lock (or our share of it) if we hold it, but leaves it taken for the rest of its
-- minimum hold time. The lock is not granted to a waiter, and simply expires. Also removes the
-- value from the queue.
-- ARGV[1] value   ARGV[2] how long the lock stays taken, ms   ARGV[3] to ARGV[5] as in release.lua
-- Returns RELEASED or NOT_OURS.
local RELEASED, NOT_OURS = 1, 0
drop(ARGV[1])
local now = math.floor(server_time() / 1000)
local is_ours, failure = holds(ARGV[1], now)
if not is_ours then
  ensure_authoritative(failure, ARGV[1])
  return NOT_OURS
end
-- Read the weight first, because it expires with the lease, and a short lease can expire while this
-- script is running.
local was_lost = lacks_weight(KEYS[5], ARGV[1], ARGV[5])
local is_taken = leave_taken(ARGV[1], now, ARGV[2], ARGV[5])
give_back(ARGV[3], ARGV[4])
return is_taken and not was_lost and RELEASED or NOT_OURS
