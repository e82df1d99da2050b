--#include waiters grant
-- Wakes the first waiter if a lease will expire before its next heartbeat, so that it asks for the
-- lock again. When a lease expires there is no release to grant the lock, and the waiter may not
-- know about the expiry, or even that it is now first. The message is a grant with a `life` of 0.
--   ends     when the earliest lease expires, in ms on the server's clock; nil if there is none
--   caller   the waiter that called the script, or nil. Its reply already has this information.
local function wake_first(now, ends, caller)
  local first = ends and redis.pcall('ZRANGE', KEYS[3], '0', '0')[1]
  if not first or first == caller then
    return
  end
  local rest, beat, _, fences, stamp, sixth, _, eighth = living(redis.pcall('HGET', KEYS[4], first), now)
  -- A waiter sends a heartbeat after each third of its `life`.
  if rest and ends < beat + math.ceil((now - beat + rest) / 3) then
    -- A quorum waiter treats any message that contains its value as its nomination, so add a
    -- prefix to the value (see `backend/quorum/waiters.rs`).
    local value = fences == 0 and 'first:' .. first or first
    local channel = eighth or sixth
    publish_grant(value, 0, 1, stamp, 0, channel)
  end
end
