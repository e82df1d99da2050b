--#include at_least wake_first
-- Functions that modify a mutex's lease. shared_holders.lua defines the same functions for shared
-- locks.

-- Extends the lease to a full TTL, unless it already lasts longer.
local function extend(_, _, ttl)
  redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ttl))
end

-- Keeps the lock taken for another `rest` ms after its holder has released it, and lets the first
-- waiter know when to try again.
local function leave_taken(_, now, rest)
  redis.call('PEXPIRE', KEYS[1], rest)
  wake_first(now, now + rest)
end

-- Transfers the lease to another value.
local function replace(_, value, _, ttl)
  redis.call('SET', KEYS[1], value, 'PX', ttl)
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
