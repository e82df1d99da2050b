-- Constants for the fencing counter.
-- COUNTER_TTL is how long the counter is kept after its last use, in ms. It is a locker setting, so
-- script/text.rs defines it on the first line of each script.

-- The maximum number of fencing tokens that can be reserved in one request.
local MAX_BLOCK = 1000000
