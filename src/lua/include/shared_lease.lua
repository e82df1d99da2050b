-- The maximum TTL of a key: 100 years, in ms.
local MAX_LEASE = 3155760000000
