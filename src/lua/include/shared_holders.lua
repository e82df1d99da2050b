--#include counter digits expire_earlier shared_lease shared_family waiters
-- Functions for the holders of a shared lock and their weights.
-- KEYS[1] holders: a sorted set of values, scored by lease expiry in ms on the server's clock
-- KEYS[5] weights: a hash that only exists while some holder's weight is greater than 1. It maps
-- each such value to its weight minus 1, and stores the sum of these under ''. It is ignored when
-- there are no holders, and expires with the last lease.
--
-- Other programs can write to these keys, so values that this crate did not write are never
-- removed. A weight that is not a number is treated as exceeding every limit. The same goes for any
-- other data in KEYS[5], such as another lock.

local function family(value)
  return FAMILY[string.sub(value, 1, 7)]
end

-- Returns a holder's weight minus 1, or the sum over all holders if `field` is ''.
local function excess(field)
  local text = redis.pcall('HGET', KEYS[5], field)
  if not text then
    return 0
  end
  local number = stored_number(text)
  return number and number < 1e15 and number or math.huge
end

-- Removes the weight of a former holder.
local function remove_weight(value)
  local own = excess(value)
  local all = own > 0 and excess('')
  if own == 0 then
    return
  elseif own == all then
    redis.pcall('HDEL', KEYS[5], value, '')
    return
  end
  redis.pcall('HDEL', KEYS[5], value)
  if own < all and all < math.huge and redis.pcall('HSET', KEYS[5], '', digits(all - own)) == 1 then
    -- The weights have just expired, so that write has created a key without a TTL.
    redis.pcall('HDEL', KEYS[5], '')
  end
end

-- Removes a holder. Returns whether the value was a holder, and an error if the key holds something
-- else.
local function remove_holder(value)
  local out = redis.pcall('ZREM', KEYS[1], value)
  if out == 1 then
    remove_weight(value)
  end
  return out == 1, type(out) == 'table' and out or nil
end

-- Like remove_holder, but for a lease that has not expired. The keys may have been set to expire
-- with that lease, so this also shortens their TTLs.
local function take_out(value)
  local former_ttl = redis.pcall('PTTL', KEYS[1])
  local was_holder, failure = remove_holder(value)
  if was_holder then
    expire_earlier(former_ttl)
  end
  return was_holder, failure
end

-- Returns whether `value` has an unexpired lease, and an error if the key holds something else.
local function holds(value, now)
  local ends = redis.pcall('ZSCORE', KEYS[1], value)
  if type(ends) == 'table' then
    return false, ends
  end
  return tonumber(ends or 0) > now
end

-- The number, weight and kind of the holders. Set by survey().
local held

-- Removes expired holders and counts the rest. Returns an error if the key holds something else. To
-- keep the call within a few milliseconds, it removes at most MAX_DEAD holders. Any expired holders
-- beyond that are still counted.
local function survey(now)
  local first
  for _ = 1, MAX_DEAD do
    first = redis.pcall('ZRANGE', KEYS[1], '0', '0', 'WITHSCORES')
    if first.err then
      return first
    end
    if not first[1] or not family(first[1]) or tonumber(first[2]) > now then
      break
    end
    local _, failure = remove_holder(first[1])
    if failure then
      return failure
    end
  end
  if not first[1] then
    local weights = redis.pcall('HGET', KEYS[5], '')
    held = {count = 0, extra = type(weights) == 'table' and math.huge or 0}
    return nil
  end
  held = {
    count = redis.call('ZCARD', KEYS[1]),
    extra = excess(''),
    family = family(first[1]) or 'unknown',
    ends = tonumber(first[2]),
  }
  if held.extra == 0 and string.sub(first[1], 1, 7) == 'writer:' then
    -- If only the sum is missing, the writer's own weight still keeps others out. A writer that has
    -- no weight may have been downgraded.
    held.extra = excess(first[1])
  end
end

-- Returns an error if `value` cannot become a holder because the lock key or the weights key holds
-- something else. Otherwise returns nil.
local function refusal(value, now)
  local failure = survey(now)
  if failure then
    return failure
  elseif held.extra == math.huge then
    return {err = 'WRONGTYPE the weights of the holders are not numbers: ' .. KEYS[5]}
  elseif held.family and held.family ~= family(value) then
    return OTHER_KIND
  end
end

-- Returns whether `weight` fits within `limit` alongside the current holders.
local function has_room(weight, limit)
  return held.count + held.extra + weight <= limit
end

-- Returns the time until the earliest lease expires, in ms.
local function until_first_end(now)
  local rest = (held.ends or now) - now
  return math.ceil(math.max(0, math.min(rest, MAX_LEASE)))
end
