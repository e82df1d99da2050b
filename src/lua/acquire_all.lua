--#include writable fence at_least
-- Takes several locks, and gives them one fencing token. Takes all of them or none, or else the
-- free ones before the first that is taken.
-- KEYS all lock keys, then all fencing counters, all queues, and the waiters of all; queues and
-- waiters are only declared, as in acquire.lua
-- ARGV[1] ttl, ms   ARGV[2] floor of the token (wall clock, us)   ARGV[3] 1: all or none
-- ARGV[4] onwards: the value for each
-- Returns {how many were taken, fencing token}, {0, 0}, or {BAD_COUNTER, n} about lock n.
local BAD_COUNTER = -1
local count = #KEYS / 4
local is_all_or_none = ARGV[3] == '1'
local free, ttls = count, {}
for i = 1, count do
  -- Our own value: an earlier attempt succeeded, but its reply was lost.
  local holder = redis.call('GET', KEYS[i])
  if holder and holder ~= ARGV[3 + i] then
    free = i - 1
    break
  end
  ttls[i] = holder and at_least(KEYS[i], ARGV[1]) or ARGV[1]
end
if free == 0 or (free < count and is_all_or_none) then
  ensure_writable(ARGV[4])
  return {0, 0}
end
local fence = ARGV[2]
for i = 1, free do
  fence = number_after(redis.pcall('GET', KEYS[count + i]), fence)
  if not fence then
    ensure_writable(ARGV[4])
    return {BAD_COUNTER, i}
  end
end
for i = 1, free do
  redis.call('SET', KEYS[i], ARGV[3 + i], 'PX', ttls[i])
  redis.call('SET', KEYS[count + i], digits(fence), 'PX', COUNTER_TTL)
end
return {free, fence}
