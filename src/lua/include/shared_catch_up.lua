--#include fence
-- Raises a counter that Redis may have set back, for the scripts that include this file. A reader takes no
-- token of its own, so its token could be smaller than that of a writer whom Redis has forgotten (P8).
--   floor      the caller's wall clock, us
--   connected  when its connection was opened. A counter that is older may be from before a restart or
--              a failover. Nil if the caller needs no check.
--   restarted  when the server was started with saved data; 0 if it was not, or that is unknown. Only
--              this counts while the lock is held: concurrent readers get the same token
--              unless there is evidence of a loss.
local function catch_up(now, floor, connected, restarted)
  local last = connected and stored_number(redis.pcall('GET', KEYS[2]))
  if not last or last >= tonumber(connected) then
    return
  end
  local last_end = redis.pcall('ZRANGE', KEYS[1], '-1', '-1', 'WITHSCORES')[2]
  if tonumber(last_end or 0) <= now or last < tonumber(restarted) then
    reserve(math.max(floor, connected), 1)
  end
end
