--#include waiters
-- Removes waiters from the queue, for the scripts that include this file.

local function drop(...)
  redis.pcall('ZREM', KEYS[3], ...)
  redis.pcall('HDEL', KEYS[4], ...)
end

-- The first waiter that is alive, and when it arrived; dead ones before it are removed. Returns nil if nobody
-- waits, and '' if there are more dead waiters than one call removes.
--   caller  a waiter that is known to be alive, or nil. With a caller, a failed read raises its error.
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
