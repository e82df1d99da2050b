-- Removes a key that is not watched any more from the server's tracking table. Only a change of the key
-- does that, and a free lock may never be taken again. No client can see the key that is set here.
-- KEYS[1] lock key
-- Returns 0.
local is_set
-- As in take.lua, a key of another type must not reach a plain SET NX.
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
