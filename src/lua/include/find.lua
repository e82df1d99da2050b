-- Returns the value of the mutex's holder, or false if the key does not exist. The equivalent for
-- shared locks is in shared_find.lua.
local function find(key)
  return redis.pcall('GET', key)
end
