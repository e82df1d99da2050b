--#include at_least
-- Gives a mutex that `value` holds a full TTL, unless it already lasts longer, and returns true. If
-- the key has expired since this script read it, it is set again. No other client can have taken it
-- in the meantime.
local function extend(value, _, ttl)
  if redis.call('PEXPIRE', KEYS[1], at_least(KEYS[1], ttl)) == 0 then
    redis.call('SET', KEYS[1], value, 'PX', ttl)
  end
  return true
end
