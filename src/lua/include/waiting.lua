--#include places digits
-- Enters the queue and waits there, for the scripts that include this file.
-- ARGV as in enqueue.lua

local WAITING, GRANTED_NOW, GRANTED_EARLIER, BAD_COUNTER, WEIGHT_LOST = 0, 1, 2, 3, 4
-- How long the queue is kept without a heartbeat, ms. No waiter counts as alive for so long.
local QUEUE_TTL = '10000'
local value = ARGV[1]
local micros = server_time()
local now = math.floor(micros / 1000)

local function take_place()
  redis.call('ZADD', KEYS[3], 'NX', digits(micros), value)
  redis.call('HSET', KEYS[4], value, now .. ' ' .. table.concat(ARGV, ' ', 3, LAST_FIELD))
end

-- The reply to a waiter that has to go on waiting.
--   rest  the time until the first lease ends, ms
local function wait(rest)
  local first, arrived = first_waiter(now, value)
  redis.call('PEXPIRE', KEYS[3], QUEUE_TTL)
  redis.call('PEXPIRE', KEYS[4], QUEUE_TTL)
  if first == '' then
    -- More dead waiters may follow: the caller has to send another heartbeat at once.
    return {WAITING, 1, 0, 0}
  end
  return {WAITING, first == value and 1 or 0, rest, arrived or 0}
end
