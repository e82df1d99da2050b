--#include counter
-- Reserves fencing tokens for a lock that was just acquired. In the common case, where the clock is
-- ahead of the counter, this avoids defining the functions in fence.lua, which would cost as much
-- as a command.
-- KEYS[2] fencing counter   writer_key  optional key that records which value wrote the counter
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] minimum token, called the floor (wall clock, us)
-- ARGV[4] the last token requested, if the caller wants more than one
-- Returns GRANTED if the reserved tokens start at the floor. Otherwise returns {GRANTED, first
-- fencing token} or {BAD_COUNTER, 0}. Fails if writer_key has the wrong type.
local GRANTED, BAD_COUNTER = 1, 3

-- Read the counter before writing it. If the key holds unrelated data, its value and TTL must be
-- left unchanged.
local floor, stored = ARGV[3], redis.pcall('GET', KEYS[2])
--#include clock_ahead
local reply, last = GRANTED, ARGV[4] or floor
if not is_clock_ahead then
--#include fence
  -- The counter is either ahead of the clock or unusable.
  local fence = number_after(stored, floor)
  if not fence then
    redis.call('DEL', KEYS[1])
    return {BAD_COUNTER, 0}
  end
  reply, last = {GRANTED, fence}, digits(fence + (last - floor))
end
if writer_key then
--#include fence_owner
  local failure = set_fence_owner(writer_key, ARGV[1])
  if failure then
    redis.call('DEL', KEYS[1])
    return failure
  end
end
redis.call('SET', KEYS[2], last, 'PX', COUNTER_TTL)
return reply
