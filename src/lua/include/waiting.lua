--#include heartbeat places digits
-- Functions for joining the queue and waiting in it.
-- ARGV as in enqueue.lua

local value = ARGV[1]
local micros = server_time()
local now = math.floor(micros / 1000)
local head_start = tonumber(ARGV[LAST_FIELD + 1] or '')
local arrival = micros - (head_start or 0)

local function take_place()
  redis.call('ZADD', KEYS[3], 'NX', digits(arrival), value)
  redis.call('HSET', KEYS[4], value, now .. ' ' .. table.concat(ARGV, ' ', 3, LAST_FIELD))
  if head_start then
    drop(ARGV[LAST_FIELD + 2])
  end
end

-- Builds the reply for a waiter that has to keep waiting.
--   rest  the time until the earliest lease expires, ms
local function wait(rest)
  -- Only a quorum's waiters reserve no fencing tokens.
  local ahead = ARGV[5] == '0' and redis.pcall('GET', KEYS[1])
  local uuid = type(ahead) == 'string' and string.sub(ahead, 1, 36) or nil
  local first, arrived = first_waiter(now, value)
  local length = string.sub(value, 1, 7) == 'reader:' and redis.call('ZCARD', KEYS[3])
  local extended = redis.call('PEXPIRE', KEYS[3], QUEUE_TTL) + redis.call('PEXPIRE', KEYS[4], QUEUE_TTL)
  if first == '' or extended < 2 then
    -- There may be more dead waiters, or the queue has expired during this script, so tell the caller
    -- to send another heartbeat immediately.
    return {WAITING, 1, 0, 0, micros}
  end
  return {WAITING, first == value and 1 or 0, rest, arrived or 0, micros, length or uuid}
end
