--#include counter digits
-- The fencing counter, for the scripts that include this file.
-- KEYS[2] fencing counter
-- Lua rounds numbers above 2^53, so tokens stay below that.

-- The first free token: after the last one in use, and not below the floor. Returns nil if the counter
-- is unusable: it holds no number, or one so large that the next block would repeat tokens (P8).
local function number_after(last, floor)
  local used = stored_number(last or '0')
  if not used then
    return nil
  end
  local fence = math.max(floor, used + 1)
  return fence <= 2 ^ 53 - MAX_BLOCK and fence or nil
end

-- The first free token of the lock; nil if the counter is unusable.
local function next_fence(floor)
  return number_after(redis.pcall('GET', KEYS[2]), floor)
end

local function reserve(fence, count)
  redis.call('SET', KEYS[2], digits(fence + count - 1), 'PX', COUNTER_TTL)
end

-- Reserves `count` tokens, and returns the first; nil if the counter is unusable. The count is 0 in a
-- quorum, which reserves its own tokens.
local function take_numbers(floor, count)
  if count == 0 then
    return 0
  end
  local fence = next_fence(floor)
  if fence then
    reserve(fence, count)
  end
  return fence
end

-- Gives back tokens that were reserved and not used, if nobody has reserved any since. Has to be called
-- before the lock is granted to a waiter: otherwise a reader could get a token that a later writer
-- gets, too.
local function give_back(used, reserved)
  if used and used ~= '' and stored_number(redis.pcall('GET', KEYS[2])) == tonumber(reserved) then
    -- The server may refuse this write for lack of memory. The lock has to be released all the same.
    redis.pcall('SET', KEYS[2], used, 'PX', COUNTER_TTL)
  end
end
