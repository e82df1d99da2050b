-- The TTL to write so that a key lives for `ttl` ms at least, and no shorter than before (P7). A request
-- can run late, after its holder has got the lock by another one and has extended it.
local function at_least(key, ttl)
  local rest = redis.call('PTTL', key)
  return rest > tonumber(ttl) and string.format('%.0f', rest) or ttl
end
