--#include up_to_date count digits
-- Returns who has the lock, since when, and who waits for it.
-- KEYS as in waiters.lua
-- Returns {waiters, value, PTTL, when it was granted in us or ''}, or {waiters} if nobody has it. For
-- the waiters, see count.lua.

-- How far the counter may be from the time at which it was written, ms: a block of tokens takes up to a
-- second, and the clocks of clients differ.
local MAX_DISAGREEMENT = 2000

-- Each grant writes the counter, so both its token and its remaining TTL show when the lock was
-- granted. Either can mislead, so the two have to agree. The token may be ahead of the clock. The TTL
-- may be from a locker with another setting, or from a later write of an old token.
local function granted_at()
  local counter = stored_number(redis.pcall('GET', KEYS[2]))
  local rest = redis.call('PTTL', KEYS[2])
  local written = now + rest - COUNTER_TTL
  if counter and rest >= 0 and math.abs(counter / 1000 - written) <= MAX_DISAGREEMENT then
    return digits(math.min(written, now) * 1000)
  end
  return ''
end

local value = redis.call('GET', KEYS[1])
if value then
  return {waiting, value, redis.call('PTTL', KEYS[1]), granted_at()}
end
return {waiting}
