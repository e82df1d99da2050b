--#include no_field
-- Makes a read-only script fail on a replica that has lost its master, for example after a
-- demotion, because its data may be arbitrarily stale. The error causes the client to reconnect
-- (P13).
-- KEYS as in waiters.lua, or only the lock key

-- A no-op write, which succeeds on a master but is refused by a replica.
local write
if KEYS[4] or type(redis.pcall('GET', KEYS[1])) ~= 'string' then
  write = redis.pcall('HDEL', KEYS[4] or KEYS[1], NO_FIELD)
else
  -- This is only safe for a string, because on Kvrocks SET NX overwrites a key of another type.
  write = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
  if write and write.ok then
    -- The key has just expired, and the empty value must not be reported as a holder.
    redis.call('DEL', KEYS[1])
  end
end
if type(write) == 'table' and string.find(write.err or '', 'READONLY', 1, true) then
  local info = redis.pcall('INFO', 'replication')
  -- If INFO is not permitted, carry on: the user may be reading from a healthy replica on purpose.
  if type(info) == 'string' and not string.find(info, 'master_link_status:up', 1, true) then
    return write
  end
end
