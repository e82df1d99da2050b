-- Removes a key that is not watched any more from the server's tracking table. Only a change of the key
-- does that, and a free lock may never be taken again. No client can see the key that is set here.
-- KEYS[1] lock key
-- Returns 0.
local set = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
if set and set.ok then
  redis.call('DEL', KEYS[1])
end
return 0
