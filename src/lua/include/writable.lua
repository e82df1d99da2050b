-- Functions that make sure that a reply about a lock comes from a writable server. A replica, or a
-- master that is temporarily refusing writes, may have stale data, so what it says about the lock
-- key cannot be trusted (P13).

-- Returns whether a reply is an error other than WRONGTYPE.
local function is_failure(reply)
  return type(reply) == 'table' and reply.err
    and not string.find(reply.err, 'WRONGTYPE', 1, true)
end

-- Raises an error if this server is not writable. The HDEL changes nothing, because no hash has
-- this field, but a read-only server rejects it before looking at the key. HDEL is also allowed
-- when the server is out of memory.
local function ensure_writable(value)
  local written = redis.pcall('HDEL', KEYS[1], value)
  if is_failure(written) then
    error(written.err, 0)
  end
end

-- Call this before reporting that the lock key contains `held` rather than `value`. It raises an
-- error if this server is not writable or if reading the key failed. `held` is the result of
-- redis.pcall('GET'), which is false if the key does not exist and a table if it has another type.
local function ensure_authoritative(held, value)
  ensure_writable(value)
  if is_failure(held) then
    error(held.err, 0)
  end
end
