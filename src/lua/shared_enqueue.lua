--#include waiting shared_catch_up shared_holders
-- The equivalent of enqueue.lua for shared locks. Like shared_acquire.lua, it can also return
-- {GRANT_LOST, first fencing token}. A reader's WAITING reply ends with the length of the queue,
-- unless it asks for another heartbeat to remove more dead waiters.
-- ARGV[13], ARGV[14] for a reader or writer, `connected` and `restarted` (see shared_catch_up.lua).
-- Writers pass them too, because a writer's heartbeat can grant the lock to readers.
catch_up(now, ARGV[2], ARGV[13], ARGV[14])
if head_start then
  for ahead in string.gmatch(ARGV[12], '[^\n]+') do
    local arrived = tonumber(redis.pcall('ZSCORE', KEYS[3], ahead)) or 0
    arrival = math.min(math.max(arrival, arrived + 1), micros)
  end
  -- While readers hold the lock, a series of writers that give up must not keep other readers out.
  if string.sub(value, 1, 7) == 'writer:' and not survey(now) and has_room(1, tonumber(ARGV[8])) then
    arrival = micros
  end
end
--#include letting_in
