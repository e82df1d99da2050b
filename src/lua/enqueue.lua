--#include holder_value waiting
-- A waiter's heartbeat. Adds the waiter to the queue, or keeps its position if it is already there.
-- If the lock is free, grants it to the waiters at the front. Safe to retry with the same value.
-- ARGV[1] value   ARGV[2] minimum token (wall clock, us)
-- ARGV[3] how long the waiter counts as alive without another heartbeat, ms
-- ARGV[4] ttl, ms   ARGV[5] number of fencing tokens to reserve   ARGV[6] the waiter's timestamp
-- These are followed by the weight and limit (shared locks only), and then the waiter's channel.
-- A waiter that inherits a place (see `InheritedPlace`) adds three more, which are otherwise missing
-- or empty: its head start in us, its predecessor's value, and the values that it stays behind, one
-- per line (shared locks only).
-- Returns one of the following, whose constants are defined in heartbeat.lua:
--   {GRANTED_NOW, first fencing token}
--   {GRANTED_EARLIER, first fencing token} if the lock was granted since the last heartbeat
--   {BAD_COUNTER, 0}
--   {WAITING, whether the waiter is first in the queue, ms until the earliest lease expires,
--    when the first waiter arrived (us), the server's time (us), and in a quorum the UUID of the
--    key's value}
--
-- A mutex waiter is notified when the lock key changes. The server starts tracking each of KEYS
-- when the script reads it, and stops when the script writes it. If the waiter has to keep waiting,
-- the script must therefore read KEYS[1] after its last write to that key. The queue, which every
-- waiter writes to, is written last.
if type(holder) == 'string' and holder ~= value then
  take_place()
  return wait(redis.call('PTTL', KEYS[1]))
end
--#include letting_in
