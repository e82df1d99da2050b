-- Reads the value of the mutex's current holder.
local holder = redis.pcall('GET', KEYS[1])
