-- Removes a key that is no longer being watched from the server's tracking table. The server only
-- drops an entry when the key changes, and a free lock may never be acquired again, so this script
-- sets the key and deletes it. Other clients never see the temporary value.
-- KEYS[1] lock key
-- Returns 0.
local is_set
-- Avoid a plain SET NX on a key of another type, which Kvrocks would overwrite (see take.lua).
if redis.REDIS_VERSION_NUM then
  is_set = not redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1', 'GET')
elseif not redis.pcall('GET', KEYS[1]) then
  local set = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
  is_set = set and set.ok
end
if is_set then
  redis.call('DEL', KEYS[1])
end
return 0
