--#include no_field writable queue expire_earlier
-- Takes the lock away from all of its holders, and grants it to the next waiters.
-- KEYS[5] the weights of a shared lock or, in a quorum, the value of the claim that wrote the
-- counter
-- ARGV[1] 'quorum' if this server is part of a quorum, otherwise empty
-- Returns 1 if the lock had any holders, otherwise 0.
local _, found = holds('', 0)
-- A server that is out of memory only checks a script's first write. This one is an HDEL, which
-- needs no memory, so all later writes are allowed too.
ensure_writable(NO_FIELD)
local former_ttl = not found and redis.pcall('PTTL', KEYS[1])
-- A script cannot create a key while its cluster slot is migrating, so leave a mutex's key in place
-- for let_in to overwrite or delete.
local held = type(found) == 'string' and 1 or redis.call('DEL', KEYS[1])
if ARGV[1] == 'quorum' then
  -- The request reaches the servers one at a time. Leave a marker so that the holder cannot restore
  -- its key on the servers that were reached first (see restore.lua). The lock is passed on even if
  -- there is no memory for the marker.
  if type(found) == 'string' then
--#include fence_owner
    set_fence_owner(KEYS[5], 'revoked:' .. found)
  end
elseif KEYS[5] then
  -- Check the type first, because the weights key may hold something else, such as another lock.
  if type(redis.pcall('HGET', KEYS[5], '')) == 'string' then
    redis.call('DEL', KEYS[5])
  end
  expire_earlier(former_ttl)
end
-- If the key held a different kind of lock, its waiters will find it free on their next heartbeat.
if type(found) ~= 'table' then
  let_in(server_time())
end
return held
