-- Extends each of the given locks that we still hold. Never shortens a TTL or creates a key. To
-- find out why a lock was not extended, call renew.lua for it.
-- KEYS lock keys
-- ARGV for each key: value, ttl (ms)
-- Returns EXTENDED or NOT_EXTENDED for each key.
local EXTENDED, NOT_EXTENDED = 1, 0
local replies = {}
for i, key in ipairs(KEYS) do
  replies[i] = NOT_EXTENDED
  if redis.pcall('GET', key) == ARGV[2 * i - 1] then
    local ttl = ARGV[2 * i]
    -- On Redis 7.0 and later, this one call is usually enough. The fallback always writes, because
    -- only a writable server can be trusted.
    local is_extended = redis.pcall('PEXPIRE', key, ttl, 'GT') == 1
    if not is_extended then
--#include at_least
      is_extended = redis.call('PEXPIRE', key, at_least(key, ttl)) == 1
    end
    replies[i] = is_extended and EXTENDED or NOT_EXTENDED
  end
end
-- Read the keys after the last write, so that the server keeps notifying this client of changes.
redis.call('EXISTS', unpack(KEYS))
return replies
