--#include writable queue
-- Makes a writer a reader, and extends its lease. Grants the lock to waiting readers, but to no writer.
-- Idempotent.
-- KEYS as in shared_acquire.lua   ARGV[1] to ARGV[4] as in release.lua, but empty if there are none
-- ARGV[5] ttl, ms
-- Returns what shared_renew.lua does for one lease.
local EXTENDED, STOLEN, REMOVED = 1, 0, -1
local micros = server_time()
local now = math.floor(micros / 1000)
local is_ours, failure = holds(ARGV[1], now)
if not is_ours then
  ensure_authoritative(failure, ARGV[1])
  return failure and STOLEN or REMOVED
end
-- The first write. HDEL is allowed without free memory, and so are all later writes of the script.
ensure_writable(ARGV[1])
remove_weight(ARGV[1])
-- give_back resets the TTL of the counter. So it runs before extend, which makes the counter outlive
-- the lease.
give_back(ARGV[3], ARGV[4])
extend(ARGV[1], now, ARGV[5])
let_in(micros, nil, ARGV[2])
return EXTENDED
