--#include writable fence fence_owner
-- Restores a lock's key on a quorum server that has lost it, provided that the lock is free there.
-- Also raises the fencing counter if it is behind. A key that is already ours keeps its TTL, because
-- the caller derives no deadline from the reply.
-- KEYS as in acquire_member.lua
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] first fencing token   ARGV[4] last fencing token
-- Returns RESTORED, TAKEN if the lock has another holder, or REVOKED if force_release.lua took it
-- away from us.
local RESTORED, TAKEN, REVOKED = 1, 0, -1
if redis.pcall('GET', KEYS[3]) == 'revoked:' .. ARGV[1] then
  ensure_writable(ARGV[1])
  return REVOKED
end
--#include take
if holder and holder ~= ARGV[1] then
  return TAKEN
end
-- If either the counter or the key that records its writer is unusable, leave both unchanged. This
-- server then reserves no tokens.
if next_fence(ARGV[3]) == tonumber(ARGV[3]) and not set_fence_owner(KEYS[3], ARGV[1]) then
  redis.call('SET', KEYS[2], ARGV[4], 'PX', COUNTER_TTL)
end
return RESTORED
