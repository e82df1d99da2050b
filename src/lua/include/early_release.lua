--#include holder_value
-- The fast path of release.lua: we hold the lock and there are no waiters. It returns before the
-- functions for the other cases are defined, which would take longer than the release itself.
if holder == ARGV[1] and not ARGV[3] and redis.pcall('EXISTS', KEYS[3]) == 0 then
  redis.call('DEL', KEYS[1])
  return RELEASED
end
