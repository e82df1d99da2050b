--#include waiters writable
-- Counts and names the waiters, for the scripts that include this file.
-- KEYS as in waiters.lua
-- ARGV[2] how many waiters to check and name; MAX_DEAD if it is missing
-- Sets `waiting` to {their number, value, when it arrived in us, value, …}, and `now` to the server's
-- clock, ms.

-- Dead waiters stay in the queue until they reach its head. They are not counted, but only the first
-- waiters are checked and named, so that this takes a few milliseconds at most.
local now = math.floor(server_time() / 1000)
-- Nobody waits if the key of the queue has another type.
local queued = redis.pcall('ZRANGE', KEYS[3], '0', '-1')
if is_failure(queued) then
  return queued
end
local waiting = {#queued}
if #queued > 0 then
  local first = redis.call('ZRANGE', KEYS[3], '0', string.format('%d', (ARGV[2] or MAX_DEAD) - 1), 'WITHSCORES')
  for i = 1, #first, 2 do
    if living(redis.call('HGET', KEYS[4], first[i]), now) then
      waiting[#waiting + 1] = first[i]
      waiting[#waiting + 1] = first[i + 1]
    else
      waiting[1] = waiting[1] - 1
    end
  end
end
