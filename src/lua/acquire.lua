--#include take
-- Acquires the lock if it is free, and assigns it a fencing token. The SET NX that takes the key is
-- in include/take.lua, which is included above, and the token is reserved in include/number.lua.
-- KEYS[1] lock key   KEYS[2] fencing counter   KEYS[3], KEYS[4] queue and waiters
-- The last two keys are unused. They are declared so that an ACL user who would not be allowed to
-- release the lock cannot acquire it either.
-- ARGV as in number.lua
-- Returns {TAKEN, PTTL of the lock key} if the lock has another holder. Otherwise returns the
-- result of number.lua.
local TAKEN = 0
if holder then
  if holder ~= ARGV[1] then
    return {TAKEN, redis.call('PTTL', KEYS[1])}
  end
  -- The key already holds our value, so an earlier attempt succeeded but its reply was lost. The
  -- caller measures its lease from this request, so give the key a full TTL again.
--#include extend
  extend(ARGV[1], nil, ARGV[2])
end
local writer_key
--#include number
