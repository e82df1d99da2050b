--#include writable fence fence_owner
-- Writes the fencing tokens of a quorum's grant to one of its servers, if the lock is ours there
-- and nobody else can have reserved as high a token.
-- KEYS as in acquire_member.lua
-- ARGV[1] value   ARGV[2] first fencing token   ARGV[3] last fencing token
-- Returns RAISED (the tokens are ours on this server), NOT_RAISED or BAD_COUNTER.
local RAISED, NOT_RAISED, BAD_COUNTER = 1, 0, -1
ensure_writable(ARGV[1])
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return NOT_RAISED
end
local free = next_fence(ARGV[2])
if not free then
  return BAD_COUNTER
end
if free > tonumber(ARGV[2]) then
  -- Without these two checks, two holders could have the same token: one that somebody else has reserved
  -- last, or one that somebody else had reserved before a late grant of ours raised the counter.
  if redis.call('GET', KEYS[3]) ~= ARGV[1] or free - 1 > tonumber(ARGV[3]) then
    return NOT_RAISED
  end
end
local failure = set_fence_owner(KEYS[3], ARGV[1])
if failure then
  return failure
end
redis.call('SET', KEYS[2], ARGV[3], 'PX', COUNTER_TTL)
return RAISED
