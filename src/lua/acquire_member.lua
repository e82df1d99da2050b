--#include take
-- Acquires the lock on one server of a quorum if it is free there, and assigns it a fencing token.
-- KEYS[1] lock key   KEYS[2] fencing counter   KEYS[3] value of the claim that wrote the counter
-- KEYS[4], KEYS[5] queue and waiters, declared but unused, as in acquire.lua
-- ARGV as in number.lua
-- Returns the same replies as acquire.lua, except that TAKEN has a third item. This is the UUID at
-- the start of the holder's value, which is used to resolve a split vote.
--
-- Also returns {SECOND_NAME, 0} if this value has already written the counter. A quorum never asks
-- a server again for a value that it has granted. Unless restore.lua has overtaken this request,
-- the server must therefore be listed under two names, and its vote must not count twice. A value
-- that received the key through the queue does not trigger this, because it has not written the
-- counter.
local TAKEN, SECOND_NAME = 0, 2
if holder then
  if holder ~= ARGV[1] then
    return {TAKEN, redis.call('PTTL', KEYS[1]), string.sub(holder, 1, 36)}
  end
  if redis.pcall('GET', KEYS[3]) == ARGV[1] then
    return {SECOND_NAME, 0}
  end
--#include extend
  extend(ARGV[1], nil, ARGV[2])
end
local writer_key = KEYS[3]
--#include number
