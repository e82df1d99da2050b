-- The fast path of release.lua for a shared lock: the holder's weight is 1 and there are no
-- waiters. It returns before the functions for the other cases are defined, which would take longer
-- than the release itself.
if not ARGV[3] and redis.pcall('EXISTS', KEYS[3]) == 0
    and (string.sub(ARGV[1], 1, 7) == 'reader:' or not redis.pcall('HGET', KEYS[5], ARGV[1])) then
  local removed = redis.pcall('ZREM', KEYS[1], ARGV[1])
  if type(removed) == 'number' then
    return removed == 1 and RELEASED or NOT_OURS
  end
end
