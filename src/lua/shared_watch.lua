--#include up_to_date shared_lease shared_family
-- Returns the holders of a shared lock to a watcher. Every watcher calls this several times a
-- second, so the common cases are kept to three commands.
-- KEYS as in shared_acquire.lua
-- Returns the same reply as shared_holder.lua, but without waiters. The weight is reported as 2 for
-- a writer and 1 for any other holder.
local members = redis.call('ZRANGE', KEYS[1], '0', '-1', 'WITHSCORES')
if #members == 2 and string.sub(members[1], 1, 7) == 'writer:' then
  -- The weights expire with a writer's lease, and a downgrade removes them.
  local rest = redis.call('PTTL', KEYS[5])
  if rest > 0 then
    return {{0}, members[1], 2, rest}
  end
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local reply = {{0}}
for i = 1, #members, 2 do
  local value, rest = members[i], members[i + 1] - now
  if not FAMILY[string.sub(value, 1, 7)] then
    return OTHER_KIND
  elseif rest > 0 then
    reply[#reply + 1] = value
    reply[#reply + 1] = 1
    reply[#reply + 1] = math.ceil(math.min(rest, MAX_LEASE))
  end
end
return reply
