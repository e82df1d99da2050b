--#include writable queue
-- Turns a writer into a reader and extends its lease. Grants the lock to waiting readers, but not
-- to writers. Idempotent.
-- KEYS as in shared_acquire.lua
-- ARGV[1] to ARGV[4] as in release.lua, with unused arguments left empty   ARGV[5] ttl, ms
-- Returns the same reply as shared_renew.lua gives for a single lease.
local EXTENDED, STOLEN, REMOVED = 1, 0, -1
local micros = server_time()
local now = math.floor(micros / 1000)
local is_ours, failure = holds(ARGV[1], now)
if not is_ours then
  ensure_authoritative(failure, ARGV[1])
  return failure and STOLEN or REMOVED
end
-- A server that is out of memory only checks a script's first write. This one is an HDEL, which
-- needs no memory, so all later writes are allowed too.
ensure_writable(ARGV[1])
remove_weight(ARGV[1])
-- give_back resets the counter's TTL, so it must run before extend, which makes the counter outlive
-- the lease.
give_back(ARGV[3], ARGV[4])
if not extend(ARGV[1], now, ARGV[5]) then
  return REMOVED
end
let_in(micros, nil, ARGV[2])
return EXTENDED
