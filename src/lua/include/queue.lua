--#include holder_value fence waiters grant
-- Checks who has a mutex, and passes it on, for the scripts that include this file. For shared locks,
-- shared_queue.lua has functions of the same names.
-- KEYS as in waiters.lua

-- Whether a value has the lock, and what the lock key holds.
local function holds(value)
  return holder == value, holder
end

-- Like holds, for a holder that releases the lock. Call let_in afterwards, which writes the key.
local take_out = holds

local fence_of = take_numbers

-- Grants a lock that nobody else has to the first waiter that is alive, and notifies it; frees the
-- lock if there is none. Returns the fencing token if the caller was granted the lock, and false
-- if the counter is unusable. A holder can release the lock even if the queue or the counter holds
-- something else.
--   micros   the server's clock, which is the floor of the tokens
--   caller   the waiter that called, or nil. With a caller, a failed command raises its error. The
--            caller's grant is returned, and not published.
--   own      see grant.lua
local function let_in(micros, caller, own)
  local call = caller and redis.call or redis.pcall
  local now = math.floor(micros / 1000)
  for _ = 1, MAX_DEAD do
    local value = call('ZPOPMIN', KEYS[3])[1]
    if not value then
      break
    end
    local rest, beat, ttl, fences, stamp, channel =
      living(call('HGET', KEYS[4], value), now)
    call('HDEL', KEYS[4], value)
    if rest then
      local fence = take_numbers(micros, fences)
      if not fence then
        redis.call('DEL', KEYS[1])
        return false
      end
      local lease = value == caller and ttl or math.min(rest, ttl)
      redis.call('SET', KEYS[1], value, 'PX', digits(lease))
      if value == caller then
        return fence
      end
      publish_grant(value, fence, fences, stamp, now - beat + lease, channel, own)
      return nil
    end
  end
  redis.call('DEL', KEYS[1])
end
