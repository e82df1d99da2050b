--#include counter digits waiters
-- Shortens the TTLs of a shared lock's keys after holders have been removed. The keys expire with
-- the last lease, which may have belonged to one of those holders.
-- KEYS as in shared_acquire.lua

-- How long the keys may outlive the last lease, in ms. With this much slack, only leases longer
-- than an hour pay for the extra commands.
local MAX_SURPLUS = 3600000

-- Errors are ignored so that they cannot fail the release. A key may be inaccessible while its
-- cluster slot is migrating.
--   former_ttl  the lock key's PTTL before the holders were removed
local function expire_earlier(former_ttl)
  if type(former_ttl) ~= 'number' or former_ttl <= MAX_SURPLUS then
    return
  end
  local last = redis.pcall('ZRANGE', KEYS[1], '-1', '-1', 'WITHSCORES')[2]
  local rest = last and math.ceil(math.max(1, last - math.floor(server_time() / 1000))) or 0
  local surplus = former_ttl - rest
  if surplus <= MAX_SURPLUS then
    return
  end
  if last then
    redis.pcall('PEXPIRE', KEYS[1], digits(rest))
    if type(redis.pcall('HGET', KEYS[5], '')) == 'string' then
      redis.pcall('PEXPIRE', KEYS[5], digits(rest))
    end
  end
  -- Shorten the counter's TTL by no more than the surplus, because the holders may be configured to
  -- keep it for longer than the caller is (P8).
  local ttl = stored_number(redis.pcall('GET', KEYS[2])) and redis.pcall('PTTL', KEYS[2])
  if type(ttl) == 'number' and ttl > rest + COUNTER_TTL then
    redis.pcall('PEXPIRE', KEYS[2], digits(math.max(ttl - surplus, rest + COUNTER_TTL)))
  end
end
