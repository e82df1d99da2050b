--#include counter
-- Reserves the fencing tokens of a lock that was just taken. Usually the clock is ahead of the
-- counter. That case does not create the functions of fence.lua, which would take as long as a command.
-- KEYS[2] fencing counter   writer_key  the key for the value that wrote the counter, if that is kept
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] the first fencing token that is wanted: the floor (wall
-- clock, us)   ARGV[4] the last one, if more than one is wanted
-- Returns GRANTED (the tokens from the floor on were reserved), {GRANTED, first fencing token} or
-- {BAD_COUNTER, 0}. Fails if writer_key has another type.
local GRANTED, BAD_COUNTER = 1, 3

-- The counter's key may hold something else, which must keep its value and its TTL. So it is read first.
local floor, stored = ARGV[3], redis.pcall('GET', KEYS[2])
--#include clock_ahead
local reply, last = GRANTED, ARGV[4] or floor
if not is_clock_ahead then
--#include fence
  -- The counter is ahead of the clock, or unusable.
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
