-- The equivalent of dry_write.lua for shared locks. It changes nothing because no holder has an
-- empty value. SET NX cannot be used, because Kvrocks would replace the holders with a string.
local written = redis.pcall('ZADD', KEYS[1], 'XX', '0', '')
