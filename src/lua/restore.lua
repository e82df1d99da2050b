--#include writable fence fence_owner
-- Writes the key of a lock to a server of a quorum that has lost it, if the lock is free there.
-- Also raises the fencing counter, if that is behind.
-- KEYS as in acquire_member.lua
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] first fencing token   ARGV[4] last fencing token
-- Returns RESTORED, TAKEN (somebody else has the lock) or REVOKED (force_release.lua has taken it
-- from us).
local RESTORED, TAKEN, REVOKED = 1, 0, -1
if redis.pcall('GET', KEYS[3]) == 'revoked:' .. ARGV[1] then
  ensure_writable(ARGV[1])
  return REVOKED
end
--#include take
if holder and holder ~= ARGV[1] then
  return TAKEN
end
-- If the counter or the key of its owner is unusable, both stay as they are, and this server reserves no tokens.
if next_fence(ARGV[3]) == tonumber(ARGV[3]) and not set_fence_owner(KEYS[3], ARGV[1]) then
  redis.call('SET', KEYS[2], ARGV[4], 'PX', COUNTER_TTL)
end
return RESTORED
