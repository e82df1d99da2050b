--#include no_field writable queue expire_earlier
-- Takes the lock from all its holders, and grants it to waiters.
-- KEYS[5] weights of a shared lock; in a quorum, the value of the claim that wrote the counter
-- ARGV[1] 'quorum' on a server of one
-- Returns 1 (there were holders) or 0.
local _, found = holds('', 0)
-- The first write. HDEL is allowed without free memory, and so are all later writes of the script.
ensure_writable(NO_FIELD)
local former_ttl = not found and redis.pcall('PTTL', KEYS[1])
-- A script cannot create a key while its slot moves. So the key of a mutex stays, for let_in to
-- overwrite or delete.
local held = type(found) == 'string' and 1 or redis.call('DEL', KEYS[1])
if ARGV[1] == 'quorum' then
  -- The request reaches one server after the other. Without a mark, the holder would meanwhile repair
  -- the servers that the request has reached: see restore.lua. The lock is passed on even if there is
  -- no memory for the mark.
  if type(found) == 'string' then
--#include fence_owner
    set_fence_owner(KEYS[5], 'revoked:' .. found)
  end
elseif KEYS[5] then
  -- The key of the weights may hold something else, such as another lock.
  if type(redis.pcall('HGET', KEYS[5], '')) == 'string' then
    redis.call('DEL', KEYS[5])
  end
  expire_earlier(former_ttl)
end
-- If the key held a lock of another kind, its waiters find it free at their next heartbeats.
if type(found) ~= 'table' then
  let_in(server_time())
end
return held
