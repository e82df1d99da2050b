-- The pattern for a mutex waiter's record. See waiters.lua for the fields.
local RECORD = '^(%d+) (%d+) ([1-9]%d*) (%d+) (%d+) (redlease:%S+)$'
-- The index of the heartbeat argument that becomes the record's last field.
local LAST_FIELD = 7
