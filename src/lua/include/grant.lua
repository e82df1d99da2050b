-- Functions that notify a waiter when it is granted the lock.

-- Errors are ignored. If the ACL user cannot publish, the waiter discovers the grant on its next
-- heartbeat. In a cluster, a channel with a hash tag belongs to this server, so SPUBLISH is used to
-- avoid broadcasting the message to all the others.
local function publish(channel, message)
  local command = string.find(channel, '{', 1, true) and 'SPUBLISH' or 'PUBLISH'
  redis.pcall(command, channel, message)
end

-- Publishes a grant to a waiter.
--   life  how long the waiter holds the lock, measured from its timestamp, ms
--   own   the caller's channel, if the grant should be sent before the caller's reply
local function publish_grant(value, fence, fences, stamp, life, channel, own)
  if own and own ~= '' and own ~= channel then
    -- The server flushes its clients in the reverse of the order in which they first received
    -- output. Sending the caller an empty message first means that the grant, which a waiter is
    -- blocked on, goes out before the caller's reply.
    publish(own, '')
  end
  publish(channel,
    string.format('%.0f\n%d\n%s\n%.0f\n%s\n%s', fence, fences, stamp, life, value, KEYS[1]))
end
