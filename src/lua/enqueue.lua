--#include holder_value waiting
-- The heartbeat of a waiter: enters the queue, or keeps the position there. Grants the lock to the
-- first waiters if it is free. Idempotent for a value.
-- ARGV[1] value   ARGV[2] floor of the token (wall clock, us)   ARGV[3] how long the waiter lives
-- without another heartbeat, ms   ARGV[4] ttl, ms   ARGV[5] how many fencing tokens to reserve
-- ARGV[6] its stamp   then, for a shared lock, its weight and its limit   then its channel
-- Returns {GRANTED_NOW, first fencing token}, {GRANTED_EARLIER, first fencing token} (since the last
-- heartbeat), {BAD_COUNTER, 0}, or {WAITING, whether it is the first of the queue, ms until the first
-- lease ends, when the first waiter arrived (us)}. waiting.lua defines these names.
-- A waiter for a mutex is notified when the lock key changes. The server tracks each of KEYS for it
-- when the script reads the key, and stops when the script writes it. So KEYS[1]
-- is read after its last write if the waiter has to go on waiting. The queue, which all waiters
-- write, is written last.
if type(holder) == 'string' and holder ~= value then
  take_place()
  return wait(redis.call('PTTL', KEYS[1]))
end
--#include letting_in
