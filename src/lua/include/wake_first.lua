--#include waiters grant
-- Makes the first waiter ask for the lock again if a lease ends before its next heartbeat, for the scripts
-- that include this file. No release grants the lock at that end, and the waiter may not know of the end, or
-- that it has become the first. The message is a grant with a life of 0.
--   ends     when the first lease ends, ms of the server's clock; nil if there is none
--   caller   the waiter that called, which learns this from its reply; or nil
local function wake_first(now, ends, caller)
  local first = ends and redis.pcall('ZRANGE', KEYS[3], '0', '0')[1]
  if not first or first == caller then
    return
  end
  local rest, beat, _, fences, stamp, sixth, _, eighth = living(redis.pcall('HGET', KEYS[4], first), now)
  -- A heartbeat comes every third of a waiter's life.
  if rest and ends < beat + (now - beat + rest) / 3 then
    -- A waiter of a quorum takes each message with its value for its turn. So it gets the value with a
    -- prefix (`backend/quorum/waiters.rs`), and earlier releases ignore the message.
    local value = fences == 0 and 'first:' .. first or first
    local channel = eighth or sixth
    publish_grant(value, 0, 1, stamp, 0, channel)
  end
end
