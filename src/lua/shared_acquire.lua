--#include counter shared_lease shared_family
-- Acquires a share of a shared lock if there is enough capacity and the queue is empty. Safe to
-- retry with the same value: an existing holder has its lease extended and is not counted twice.
-- The common case returns before defining any function, which would cost as much as a command.
-- KEYS[1] holders   KEYS[2] fencing counter   KEYS[3], KEYS[4] queue and waiters
-- KEYS[5] weights (see shared_holders.lua)
-- ARGV[1] value   ARGV[2] ttl, ms   ARGV[3] minimum token (wall clock, us)
-- ARGV[4] number of fencing tokens to reserve   ARGV[5] weight   ARGV[6] limit
-- ARGV[7], ARGV[8] for a reader, `connected` and `restarted` (see shared_catch_up.lua)
-- Returns one of:
--   GRANTED if the reserved tokens start at the requested minimum
--   {GRANTED, first fencing token}
--   {TAKEN, ms until the earliest lease expires}
--   {BAD_COUNTER, 0}
--   {GRANT_LOST, first fencing token} if the value was already a holder but its weight or its lease
--     is gone, or if this is a delayed request from a writer that has since been downgraded
-- A server that is out of memory refuses the first write of a script, but never a later one.
local TAKEN, GRANTED, BAD_COUNTER, GRANT_LOST = 0, 1, 3, 4
local value, floor = ARGV[1], ARGV[3]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local first = redis.pcall('ZRANGE', KEYS[1], '0', '0', 'WITHSCORES')
local is_free = not first.err and redis.call('EXISTS', KEYS[3]) == 0
if is_free and first[1] then
  is_free = tonumber(first[2]) > now and string.sub(first[1], 1, 7) ~= 'writer:'
    and FAMILY[string.sub(first[1], 1, 7)] == FAMILY[string.sub(value, 1, 7)]
end
-- HGET returns an error if the weights key holds something else, such as a lock with that name.
local extra = is_free and redis.pcall('HGET', KEYS[5], '') or '0'
is_free = is_free and type(extra) == 'string'
if is_free and first[1] then
  is_free = #extra < 16 and not string.find(extra, '%D')
    and redis.call('ZCARD', KEYS[1]) + extra + ARGV[5] <= tonumber(ARGV[6])
end
local reply
local stored = is_free and redis.pcall('GET', KEYS[2])
local is_reader = string.sub(value, 1, 7) == 'reader:'
if is_free and is_reader then
  -- A reader gets the last writer's token, unless the counter may have been rolled back. The
  -- numbers are compared as strings, as in clock_ahead.lua.
  local trusted_since = (first[1] and ARGV[8]) or ARGV[7] or ''
  if stored and #stored == 16 and stored < '9' and stored >= trusted_since
      and string.find(stored, '^%d+$') then
    reply = {GRANTED, tonumber(stored)}
  end
elseif is_free then
--#include clock_ahead
  if is_clock_ahead then
    local last = ARGV[4] == '1' and floor or string.format('%.0f', floor + ARGV[4] - 1)
    redis.call('SET', KEYS[2], last, 'PX', COUNTER_TTL)
    reply = GRANTED
  end
end
if reply then
  local ends = string.format('%.0f', now + ARGV[2])
  local is_new = redis.call('ZADD', KEYS[1], 'NX', ends, value) == 1
  -- Never shorten the lease. See at_least.lua for the reason.
  if not is_new and tonumber(redis.call('ZSCORE', KEYS[1], value) or 0) < now + ARGV[2] then
    redis.call('ZADD', KEYS[1], ends, value)
  end
  local rest = ARGV[2]
  if first[1] then
    local last = redis.call('ZRANGE', KEYS[1], '-1', '-1', 'WITHSCORES')[2] or ends
    rest = string.format('%.0f', math.ceil(math.min(last - now, MAX_LEASE)))
  elseif extra ~= '0' then
    -- Discard the weights left behind by previous holders.
    redis.call('DEL', KEYS[5])
    extra = '0'
  end
  local is_heavy, has_expired = ARGV[5] ~= '1', false
  if is_heavy and (is_new or not redis.call('HGET', KEYS[5], value)) then
    local own = ARGV[5] - 1
    local new_fields = redis.call('HSET', KEYS[5], value, string.format('%.0f', own),
      '', string.format('%.0f', extra + own))
    has_expired = new_fields == 2 and extra ~= '0'
  end
  has_expired = redis.call('PEXPIRE', KEYS[1], rest) == 0 or has_expired
  if is_heavy or extra ~= '0' then
    has_expired = redis.call('PEXPIRE', KEYS[5], rest) == 0 or has_expired
  end
  if is_reader then
    -- Make the counter outlive the last lease, as in expire_with_last.
    local counter_ttl = string.format('%.0f', rest + COUNTER_TTL)
    if redis.call('PEXPIRE', KEYS[2], counter_ttl) == 0 then
      redis.call('SET', KEYS[2], stored, 'PX', counter_ttl)
    end
  end
  if not has_expired then
    return reply
  end
  -- The earlier leases have ended during this script, and a part of ours has expired with their
  -- keys. Undo the rest, and start over on the slow path.
  redis.call('ZREM', KEYS[1], value)
  redis.call('DEL', KEYS[5])
end
--#include writable shared_queue weight shared_catch_up
-- The slow path handles everything else: a lease has expired, there are or were waiters, the lock
-- is at capacity, it is held by a writer or by this value, or the counter is not behind the clock
-- or may have been rolled back.
local failure = refusal(value, now)
if failure then
  ensure_writable(value)
  return failure
end
local weight = tonumber(ARGV[5])
local is_holder = holds(value, now)
if not is_holder and (first_waiter(now) or not has_room(weight, tonumber(ARGV[6]))) then
  ensure_writable(value)
  return {TAKEN, until_first_end(now)}
end
catch_up(now, floor, ARGV[7], ARGV[8])
local fence = fence_of(floor, ARGV[4], value, is_holder)
if not fence then
  ensure_writable(value)
  if is_holder then
    take_out(value)
  end
  return {BAD_COUNTER, 0}
end
if is_holder then
  -- An earlier attempt succeeded but its reply was lost. The caller measures its lease from this
  -- request, so extend it.
  is_holder = extend(value, now, ARGV[2]) and not lacks_weight(KEYS[5], value, weight)
  return {is_holder and GRANTED or GRANT_LOST, fence}
end
put_in(value, weight, now + ARGV[2])
finish_grants(now)
return {GRANTED, fence}
