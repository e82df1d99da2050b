--#include no_field
-- Fails on a replica that has lost its master, for the scripts that only read. Its data can be of any age,
-- as after a demotion. The error makes the client open another connection (P13).
-- KEYS as in waiters.lua, or only the lock key

-- A write that changes nothing, and is no error on a master. A replica refuses it all the same.
local write
if KEYS[4] or type(redis.pcall('GET', KEYS[1])) ~= 'string' then
  write = redis.pcall('HDEL', KEYS[4] or KEYS[1], NO_FIELD)
else
  -- Only for a string, because the SET NX of Kvrocks overwrites a key of another type.
  write = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
end
if type(write) == 'table' and string.find(write.err or '', 'READONLY', 1, true) then
  local info = redis.pcall('INFO', 'replication')
  -- A user without the right to INFO may be reading from a healthy replica on purpose.
  if type(info) == 'string' and not string.find(info, 'master_link_status:up', 1, true) then
    return write
  end
end
