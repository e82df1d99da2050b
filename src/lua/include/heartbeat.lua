-- The constants of the scripts that handle heartbeats. enqueue.lua explains the reply codes.
local WAITING, GRANTED_NOW, GRANTED_EARLIER, BAD_COUNTER, GRANT_LOST = 0, 1, 2, 3, 4
-- How long the queue is kept without a heartbeat, in ms. This is longer than any waiter stays
-- alive.
local QUEUE_TTL = '10000'
