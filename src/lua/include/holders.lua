--#include extend wake_first
-- Functions that modify a mutex's lease. Shared locks have the same functions, mostly in
-- shared_writes.lua. Those that write the lease return whether it still exists.

-- Keeps the lock taken for another `rest` ms after its holder has released it, and lets the first
-- waiter know when to try again.
local function leave_taken(_, now, rest)
  local is_taken = redis.call('PEXPIRE', KEYS[1], rest) == 1
  wake_first(now, now + rest)
  return is_taken
end

-- Transfers the lease to another value.
local function replace(_, value, _, ttl)
  redis.call('SET', KEYS[1], value, 'PX', ttl)
  return true
end

-- Returns an error if the key holds something other than a mutex, so that the caller does not wait
-- for it. Otherwise returns false.
local function refusal()
  return type(holder) == 'table' and holder
end

-- Returns the time until the lease expires, in ms.
local function until_first_end()
  return redis.call('PTTL', KEYS[1])
end
