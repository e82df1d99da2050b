--#include take
-- Takes the lock on one server of a quorum if it is free there, and gives it a fencing token.
-- KEYS[1] lock key   KEYS[2] fencing counter   KEYS[3] value of the claim that wrote the counter
-- KEYS[4], KEYS[5] queue and waiters: only declared, as in acquire.lua
-- ARGV as in number.lua
-- Returns what acquire.lua does, or {SECOND_NAME, 0}: the value has written the counter already. A
-- quorum does not ask a server again for a value that it has granted. So this server is in the quorum
-- under two names, and must not count twice. A value that got the key from the queue has not written
-- the counter.
-- TAKEN has a third item, the UUID at the start of the holder's value, which resolves a split vote.
local TAKEN, SECOND_NAME = 0, 2
if holder then
  if holder ~= ARGV[1] then
    return {TAKEN, redis.call('PTTL', KEYS[1]), string.sub(holder, 1, 36)}
  end
  if redis.pcall('GET', KEYS[3]) == ARGV[1] then
    return {SECOND_NAME, 0}
  end
--#include at_least
  redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ARGV[2]))
end
local writer_key = KEYS[3]
--#include number
