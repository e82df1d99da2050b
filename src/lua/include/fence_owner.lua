-- Writes the key in which a quorum server records which claim wrote the fencing counter, or which
-- claim was revoked. Returns an error if the write fails. If the key has another type, it is left
-- unchanged and an error is returned.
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
