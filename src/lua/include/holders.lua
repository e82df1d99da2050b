--#include at_least wake_first
-- Changes the lease of a mutex, for the scripts that include this file. For shared locks,
-- shared_holders.lua has functions of the same names.

-- Extends the lease to a full TTL, unless it lasts longer.
local function extend(_, _, ttl)
  redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ttl))
end

-- Keeps the lock taken for this long, although its holder has released it. The first waiter learns
-- when that ends.
local function leave_taken(_, now, rest)
  redis.call('PEXPIRE', KEYS[1], rest)
  wake_first(now, now + rest)
end

-- Transfers the lease to another value.
local function replace(_, value, _, ttl)
  redis.call('SET', KEYS[1], value, 'PX', ttl)
end

-- Returns an error if the key holds something other than a mutex, so that nobody waits for it.
-- Otherwise false.
local function refusal()
  return type(holder) == 'table' and holder
end

-- The time until the lease ends, ms.
local function until_first_end()
  return redis.call('PTTL', KEYS[1])
end
