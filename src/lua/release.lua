-- Releases the lock, or a share of it, if it is ours, and grants it to the next waiters.
-- The plain compare-and-delete, which is all that runs if nobody waits, is in include/early_release.lua;
-- for shared locks, in include/shared_early_release.lua.
-- ARGV[1] value   ARGV[2] the channel of this connection; may be missing or empty: see grant.lua
-- ARGV[3] the last fencing token in use, if more were reserved   ARGV[4] the last one reserved
-- ARGV[5] the holder's weight, if more than 1; ARGV[2] to ARGV[4] are then empty if there are none
-- Any ARGV[3], even an empty one, skips the plain case, which does not shorten the lives of the other keys.
-- Returns RELEASED or NOT_OURS.
local RELEASED, NOT_OURS = 1, 0
--#include early_release queue weight
local was_lost = lacks_weight(KEYS[5], ARGV[1], ARGV[5])
local was_holder, failure = take_out(ARGV[1])
if not was_holder then
--#include writable
  ensure_authoritative(failure, ARGV[1])
  return NOT_OURS
end
give_back(ARGV[3], ARGV[4])
let_in(server_time(), nil, ARGV[2])
return was_lost and NOT_OURS or RELEASED
