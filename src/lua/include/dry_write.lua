-- A write that needs free memory, but does not change a mutex that is held. Sets `written` to the reply.
-- The TTL is for Kvrocks, where the key can expire while the script runs.
local written = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
