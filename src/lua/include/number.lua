--#include counter
-- Reserves the fencing tokens of a lock that was just taken. Usually the clock is ahead of the
-- counter. That case returns before any function is created, which would take as long as a command.
-- KEYS[2] fencing counter   writer_key  the key for the value that wrote the counter, if that is kept
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] the first fencing token that is wanted: the floor (wall
-- clock, us)   ARGV[4] the last one, if more than one is wanted
-- Returns GRANTED (the tokens from the floor on were reserved), {GRANTED, first fencing token} or
-- {BAD_COUNTER, 0}.
local GRANTED, BAD_COUNTER = 1, 3

-- The counter's key may hold something else, which must keep its value and its TTL. So it is read first.
local floor, stored = ARGV[3], redis.pcall('GET', KEYS[2])
--#include clock_ahead
if is_clock_ahead then
  redis.call('SET', KEYS[2], ARGV[4] or floor, 'PX', COUNTER_TTL)
  if writer_key then
    redis.call('SET', writer_key, ARGV[1], 'PX', COUNTER_TTL)
  end
  return GRANTED
end
--#include fence
-- The counter is ahead of the clock, or unusable.
local fence = number_after(stored, floor)
if not fence then
  redis.call('DEL', KEYS[1])
  return {BAD_COUNTER, 0}
end
reserve(fence, (ARGV[4] or floor) - floor + 1)
if writer_key then
  redis.call('SET', writer_key, ARGV[1], 'PX', COUNTER_TTL)
end
return {GRANTED, fence}
