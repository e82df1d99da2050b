--#include shared_holders
-- Functions that write the leases of a shared lock.
-- KEYS as in shared_holders.lua
--
-- On Kvrocks, the holders and the weights can each expire between two commands, until the script has
-- extended them. All earlier leases have then ended. A function that changes such a lease returns
-- false, whereas new leases are written again, because their grants may already have been published.
--
-- No reply shows it if only the holders expire, just before a new lease is written. Their weights then
-- count until the lock is next free, which can keep a caller out but never lets one in.

-- The token that this script has given to readers, in case the counter expires.
local readers_token

-- Sets the keys to expire with the last lease. The counter expires later, because all readers
-- between two writers must get the same token, however long they hold the lock. Returns false if
-- something that the caller has written is gone.
--   count   how many leases there must be at least
--   weight  the largest weight among them; nil means 1
local function expire_with_last(now, count, weight)
  local last = redis.call('ZRANGE', KEYS[1], '-' .. count, '-1', 'WITHSCORES')
  if #last < 2 * count then
    return false
  end
  local rest = math.ceil(math.max(1, math.min(last[#last] - now, MAX_LEASE)))
  if redis.call('PEXPIRE', KEYS[1], digits(rest)) == 0 then
    return false
  end
  local has_weights = redis.pcall('HGET', KEYS[5], '')
  if type(has_weights) == 'string' then
    has_weights = redis.call('PEXPIRE', KEYS[5], digits(rest)) == 1
  end
  if family(last[1]) == 'rwlock' then
    local ttl = digits(rest + COUNTER_TTL)
    local has_counter = stored_number(redis.pcall('GET', KEYS[2])) and redis.call('PEXPIRE', KEYS[2], ttl) == 1
    if readers_token and not has_counter then
      redis.call('SET', KEYS[2], digits(readers_token), 'PX', ttl)
    end
  end
  return has_weights or tonumber(weight or 1) == 1
end

-- The arguments of each call to put_in, and what those calls have found.
local grants, heaviest, was_free, have_weights_expired = {}, 1, false, false

-- Adds a holder, unless the value already is one. Call finish_grants after the last one.
local function put_in(value, weight, ends)
  grants[#grants + 1] = {value, weight, ends}
  if redis.call('ZADD', KEYS[1], digits(ends), value) == 0 then
    return
  end
  if held.count == 0 then
    redis.call('DEL', KEYS[5])
    held.family, was_free = family(value), true
  end
  held.count = held.count + 1
  held.ends = math.min(held.ends or ends, ends)
  if weight > 1 then
    local extra = held.extra + weight - 1
    if redis.call('HSET', KEYS[5], value, digits(weight - 1), '', digits(extra)) == 2 and held.extra > 0 then
      have_weights_expired = true
    end
    held.extra, heaviest = extra, math.max(heaviest, weight)
  end
end

-- Gives the keys their TTLs after put_in, and restores the new leases if a key has expired.
local function finish_grants(now)
  -- If the holders expire between two grants, the second one recreates the key, and only the number of
  -- leases shows that the first is missing. A key that this script has created cannot expire.
  if expire_with_last(now, was_free and 1 or #grants, heaviest) and not have_weights_expired then
    return
  end
  redis.call('DEL', KEYS[5])
  local extra = 0
  for _, grant in ipairs(grants) do
    local value, weight, ends = unpack(grant)
    redis.call('ZADD', KEYS[1], digits(ends), value)
    if weight > 1 then
      extra = extra + weight - 1
      redis.call('HSET', KEYS[5], value, digits(weight - 1), '', digits(extra))
    end
  end
  if not expire_with_last(now, 1) then
    -- The new leases have already ended too.
    redis.call('DEL', KEYS[5])
  end
end

-- Changes when a holder's lease ends.
local function set_end(value, now, ends, weight)
  if redis.call('ZADD', KEYS[1], digits(ends), value) == 1 then
    redis.call('ZREM', KEYS[1], value)
    return false
  end
  return expire_with_last(now, 1, weight)
end

-- Extends a holder's lease to a full TTL, unless it already lasts longer.
local function extend(value, now, ttl, weight)
  local ends = math.max(tonumber(redis.call('ZSCORE', KEYS[1], value) or 0), now + ttl)
  return set_end(value, now, ends, weight)
end

-- Transfers a holder's lease to another value. If that fails, the caller must take `value` out.
local function replace(from, value, now, ttl, weight)
  redis.call('ZADD', KEYS[1], digits(now + ttl), value)
  if redis.call('ZREM', KEYS[1], from) == 0 then
    return false
  end
  local more = excess(from)
  if more == 0 or more == math.huge or string.sub(value, 1, 7) == 'reader:' then
    remove_weight(from)
  else
    -- The sum does not change.
    redis.call('HSET', KEYS[5], value, digits(more))
    if redis.call('HDEL', KEYS[5], from) == 0 then
      redis.call('HDEL', KEYS[5], value)
    end
  end
  return expire_with_last(now, 1, weight)
end
