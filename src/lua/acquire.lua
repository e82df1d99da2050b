--#include take
-- Takes the lock if it is free, and gives it a fencing token.
-- KEYS[1] lock key   KEYS[2] fencing counter   KEYS[3], KEYS[4] as in queue.lua. These two are not used.
-- They are declared so that a user who may not release the lock cannot acquire it.
-- ARGV as in number.lua
-- Returns {TAKEN, PTTL of the lock key} if somebody else has the lock, otherwise what number.lua does.
local TAKEN = 0
if holder then
  if holder ~= ARGV[1] then
    return {TAKEN, redis.call('PTTL', KEYS[1])}
  end
  -- Our own value: an earlier attempt succeeded, but its reply was lost. The caller counts its lease
  -- from this request, so the key gets a full TTL from now on.
--#include at_least
  redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ARGV[2]))
end
local writer_key
--#include number
