-- Returns `ttl`, or the key's remaining TTL if that is longer (P7). A request can run late, after its
-- holder has got the lock by another request and has extended the lease.
local function at_least(key, ttl)
  local rest = redis.call('PTTL', key)
  return rest > tonumber(ttl) and string.format('%.0f', rest) or ttl
end
