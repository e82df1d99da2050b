--#include waiters
-- Removes the given waiters from the queue.

local function drop(...)
  redis.pcall('ZREM', KEYS[3], ...)
  redis.pcall('HDEL', KEYS[4], ...)
end

-- Returns the first live waiter and its arrival time, removing any dead waiters ahead of it.
-- Returns nil if there are no waiters, or '' if there are too many dead ones to remove in one call.
--   caller  a waiter that is known to be alive, or nil. If set, a failed read raises an error.
local function first_waiter(now, caller)
  local call = caller and redis.call or redis.pcall
  for _ = 1, MAX_DEAD do
    local first, arrived = unpack(call('ZRANGE', KEYS[3], '0', '0', 'WITHSCORES'))
    if not first or first == caller or living(call('HGET', KEYS[4], first), now) then
      return first, tonumber(arrived)
    end
    drop(first)
  end
  return ''
end
