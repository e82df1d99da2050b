--#include counter digits waiters
-- Shortens the lives of the keys of a shared lock after holders were removed, for the scripts that include
-- this file. The keys expire with the last lease, which may have been one of theirs.
-- KEYS as in shared_acquire.lua

-- By how much the keys may outlive the last lease, ms. So only a lease of more than an hour pays for this.
local MAX_SURPLUS = 3600000

-- No command here fails the release: a key may be out of reach while its slot moves.
--   former_ttl  the reply to PTTL for the lock key, before the holders were removed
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
  -- The counter loses no more than the surplus: the holders may keep it for longer than the caller does (P8).
  local ttl = stored_number(redis.pcall('GET', KEYS[2])) and redis.pcall('PTTL', KEYS[2])
  if type(ttl) == 'number' and ttl > rest + COUNTER_TTL then
    redis.pcall('PEXPIRE', KEYS[2], digits(math.max(ttl - surplus, rest + COUNTER_TTL)))
  end
end
