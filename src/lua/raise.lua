--#include writable fence fence_owner
-- Writes the fencing tokens of a quorum's grant to one of its servers, provided that we hold the
-- lock there and no other claim can have reserved a token that high.
-- KEYS as in acquire_member.lua
-- ARGV[1] value   ARGV[2] first fencing token   ARGV[3] last fencing token
-- Returns RAISED if the tokens are now ours on this server, otherwise NOT_RAISED or BAD_COUNTER.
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
  -- These checks keep two holders from getting the same token. The first catches a token that
  -- another claim was the last to reserve. The second catches a token that another claim reserved
  -- before one of our own delayed grants raised the counter.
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
