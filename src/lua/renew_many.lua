-- Extends those of several locks that are ours. Never shortens or creates one. Call renew.lua for the
-- others, to find out why they were not extended.
-- KEYS lock keys
-- ARGV for each key: value, ttl (ms)
-- Returns for each key EXTENDED or NOT_EXTENDED.
local EXTENDED, NOT_EXTENDED = 1, 0
local replies = {}
for i, key in ipairs(KEYS) do
  replies[i] = NOT_EXTENDED
  if redis.pcall('GET', key) == ARGV[2 * i - 1] then
    local ttl = ARGV[2 * i]
    -- From version 7.0 on, one call is usually enough. The call has to be a write: see renew.lua.
    if redis.pcall('PEXPIRE', key, ttl, 'GT') ~= 1 then
--#include at_least
      redis.call('PEXPIRE', key, at_least(key, ttl))
    end
    replies[i] = EXTENDED
  end
end
-- A read after the last write, so that the server continues to notify this client of changes.
redis.call('EXISTS', unpack(KEYS))
return replies
