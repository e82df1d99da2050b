--#include counter digits shared_lease weight
-- Extends unexpired leases on shared locks. Never shortens or creates a lease.
-- KEYS for each lease: the holders and the four other keys of shared_acquire.lua
-- ARGV the value and ttl (ms) of each lease, followed by the weight of each lease
-- Returns one item per lease: EXTENDED, STOLEN if the key holds something else, or REMOVED if the
-- value is no longer a holder.
local EXTENDED, STOLEN, REMOVED = 1, 0, -1
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local count, replies = math.floor(#KEYS / 5), {}
for i = 1, count do
  local holders, counter, weights = KEYS[5 * i - 4], KEYS[5 * i - 3], KEYS[5 * i]
  local value, ttl, weight = ARGV[2 * i - 1], ARGV[2 * i], ARGV[2 * count + i]
  local ends = redis.pcall('ZSCORE', holders, value)
  local is_held = type(ends) ~= 'table' and tonumber(ends or 0) > now
    and not lacks_weight(weights, value, weight)
  local rest
  if is_held then
    ends = math.max(tonumber(ends), now + ttl)
    local last = math.max(ends, tonumber(redis.call('ZRANGE', holders, '-1', '-1', 'WITHSCORES')[2] or 0))
    rest = math.ceil(math.min(last - now, MAX_LEASE))
    -- A server that is out of memory only checks a script's first write. This one is a PEXPIRE,
    -- which needs no memory, so all later writes are allowed too.
    is_held = redis.call('PEXPIRE', holders, digits(rest)) == 1
  end
  -- Update the TTLs of the weights and the counter, as in expire_with_last.
  if is_held then
    local has_weights = redis.pcall('HGET', weights, '')
    if type(has_weights) == 'string' then
      has_weights = redis.call('PEXPIRE', weights, digits(rest)) == 1
    end
    is_held = has_weights or tonumber(weight or 1) == 1
  end
  if is_held then
    if string.sub(value, 1, 7) ~= 'permit:' and stored_number(redis.pcall('GET', counter)) then
      redis.call('PEXPIRE', counter, digits(rest + COUNTER_TTL))
    end
    is_held = redis.call('ZADD', holders, digits(ends), value) == 0
    if not is_held then
      -- The new TTL has run out already, so that write has created a key without one.
      redis.call('ZREM', holders, value)
    end
  end
  if is_held then
    replies[i] = EXTENDED
  else
    replies[i] = type(ends) == 'table' and STOLEN or REMOVED
--#include writable
    ensure_authoritative(ends, value)
  end
end
return replies
