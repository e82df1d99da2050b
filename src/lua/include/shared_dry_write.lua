-- Does for shared locks what dry_write.lua does for mutexes. No holder has the empty value. On Kvrocks,
-- SET NX would replace the holders with a string.
local written = redis.pcall('ZADD', KEYS[1], 'XX', '0', '')
