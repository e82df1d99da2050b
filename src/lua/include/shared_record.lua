-- The pattern for the record of a shared lock's waiter. See waiters.lua for the fields.
local RECORD = '^(%d+) (%d+) ([1-9]%d*) (%d+) (%d+) ([1-9]%d*) (%d+) (redlease:%S+)$'
-- The index of the heartbeat argument that becomes the record's last field.
local LAST_FIELD = 9
