--#include heartbeat shared_queue shared_catch_up shared_weight
-- The repeated heartbeats of several readers, or of several waiters for permits. Unlike
-- shared_enqueue.lua, this never adds a waiter to the queue.
-- KEYS as in shared_acquire.lua
-- ARGV[1] minimum token (wall clock, us)
-- ARGV[2], ARGV[3] `connected` and `restarted` (see shared_catch_up.lua), or empty for permits
-- These are followed by each waiter's value and its record without `beat` (see waiters.lua).
-- Returns the reply of shared_enqueue.lua for a waiter that is not first, and then one item for each
-- waiter. This is BEHIND if that reply applies, or else the waiter's own reply. If the item is nil or
-- missing, the waiter has to call shared_enqueue.lua, which also explains any error. The last item
-- is the length of the queue.
local BEHIND = 0
local micros = server_time()
local now = math.floor(micros / 1000)
catch_up(now, ARGV[1], tonumber(ARGV[2]), ARGV[3])
if refusal(ARGV[4], now) then
  return {}
end

local beat, records, arrivals = digits(now) .. ' ', {}, {}
for i = 4, #ARGV, 2 do
  arrivals[i] = redis.call('ZSCORE', KEYS[3], ARGV[i])
  if arrivals[i] then
    records[#records + 1] = ARGV[i]
    records[#records + 1] = beat .. ARGV[i + 1]
  end
end
local first, arrived
if #records > 0 then
  redis.call('HSET', KEYS[4], unpack(records))
  if let_in(micros) == false then
    return {}
  end
  first, arrived = first_waiter(now)
  local extended = redis.call('PEXPIRE', KEYS[3], QUEUE_TTL) + redis.call('PEXPIRE', KEYS[4], QUEUE_TTL)
  if first and extended < 2 then
    -- The queue has expired during this script, so the waiters have to join it again.
    return {}
  end
end

-- Waiters have only left from the front, so most of them need no second lookup.
local function is_queued(value, arrival)
  return arrival and (arrived and tonumber(arrival) > arrived or redis.call('ZSCORE', KEYS[3], value))
end

-- If the waiter has been granted the lock, extends its lease to a full TTL and returns its reply.
local function take_grant(value, record, code)
  local _, _, ttl, fences, _, weight = living(beat .. record, now)
  local is_holder = holds(value, now) and not lacks_weight(KEYS[5], value, weight)
  local fence = is_holder and fence_of(ARGV[1], fences, value, is_holder)
  if not fence then
    return false
  end
  return extend(value, now, ttl, weight) and {code, fence}
end

local rest, length = until_first_end(now), redis.call('ZCARD', KEYS[3])
local function waiting(is_first)
  return {WAITING, is_first, rest, arrived or 0, micros, string.sub(ARGV[4], 1, 7) == 'reader:' and length or nil}
end

-- If there may be more dead waiters, ask for another heartbeat immediately, as waiting.lua does.
local replies = {first == '' and {WAITING, 1, 0, 0, micros} or waiting(0)}
for i = 4, #ARGV, 2 do
  local value, reply = ARGV[i], BEHIND
  if value == first then
    reply = waiting(1)
  elseif not is_queued(value, arrivals[i]) then
    reply = take_grant(value, ARGV[i + 1], arrivals[i] and GRANTED_NOW or GRANTED_EARLIER)
  end
  replies[#replies + 1] = reply
end
replies[#replies + 1] = length
return replies
