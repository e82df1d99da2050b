--#include writable fence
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
if not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
    and redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return TAKEN
end
-- An unusable counter is left as it is, so this server reserves no tokens.
if next_fence(ARGV[3]) == tonumber(ARGV[3]) then
  redis.call('SET', KEYS[2], ARGV[4], 'PX', COUNTER_TTL)
  redis.call('SET', KEYS[3], ARGV[1], 'PX', COUNTER_TTL)
end
return RESTORED
