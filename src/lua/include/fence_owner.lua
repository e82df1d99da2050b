-- Writes the key in which a server of a quorum records who wrote the fencing counter, or whose lock was
-- revoked. Returns an error if that fails. A key of another type is such an error, and stays as it is.
local function set_fence_owner(key, value)
  local reply
  if redis.REDIS_VERSION_NUM then
    reply = redis.pcall('SET', key, value, 'PX', COUNTER_TTL, 'GET')
  else
    reply = redis.pcall('GET', key)
    if type(reply) ~= 'table' then
      reply = redis.pcall('SET', key, value, 'PX', COUNTER_TTL)
    end
  end
  return type(reply) == 'table' and reply.err and reply
end
