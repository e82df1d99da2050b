-- A write that requires free memory but leaves a held mutex unchanged. Sets `written` to the reply.
-- The TTL is needed on Kvrocks, where the key can expire while the script is running.
local written = redis.pcall('SET', KEYS[1], '', 'NX', 'PX', '1')
