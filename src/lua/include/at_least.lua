-- Returns `ttl`, or the key's remaining TTL if that is longer, so that a lease is never shortened
-- (P7). A delayed request may run after its sender has already acquired the lock with another
-- request and extended the lease.
local function at_least(key, ttl)
  local rest = redis.call('PTTL', key)
  return rest > tonumber(ttl) and string.format('%.0f', rest) or ttl
end
