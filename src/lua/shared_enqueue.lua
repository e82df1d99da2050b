--#include waiting shared_catch_up
-- The equivalent of enqueue.lua for shared locks. Like shared_acquire.lua, it can also return
-- {WEIGHT_LOST, first fencing token}.
-- ARGV[10], ARGV[11] for a reader or writer, `connected` and `restarted` (see shared_catch_up.lua).
-- Writers pass them too, because a writer's heartbeat can grant the lock to readers.
catch_up(now, ARGV[2], ARGV[10], ARGV[11])
--#include letting_in
