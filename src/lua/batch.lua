--#include counter
-- Releases several locks and then acquires several, which may be the same ones.
-- KEYS the keys of acquire.lua or acquire_member.lua for the locks to acquire (all lock keys, then
-- all counters, and so on), followed by the keys of release.lua for the locks to release, grouped
-- in the same way
-- ARGV[1] number of locks to acquire   ARGV[2] their ttl, ms   ARGV[3] as ARGV[2] in release.lua
-- ARGV[4] onwards: the value and minimum fencing token (wall clock, us) for each lock to acquire,
-- followed by the value for each lock to release
-- Returns DONE if every acquire and release succeeded. Otherwise returns one item per lock, which
-- is either the reply that the single-lock script would give, or nil. A nil means that nothing was
-- changed for that lock, and the caller must run the single-lock script instead. This script never
-- raises an error, because that would affect the other callers in the batch.
local DONE, TAKEN = 1, 0
local call = redis.pcall
local to_take, ttl = tonumber(ARGV[1]), ARGV[2]
local to_release = #ARGV - 3 - 2 * to_take
local before = #KEYS - 4 * to_release
local has_writer_keys = before == 5 * to_take
local replies, taken = {}, 0

-- Fast path: we still hold all of the locks, and none of them has waiters.
local is_released = to_release == 0
if not is_released then
  local queues = before + 2 * to_release
  local is_usual = call('EXISTS', unpack(KEYS, queues + 1, queues + to_release)) == 0
  for i = 1, to_release do
    is_usual = is_usual and call('GET', KEYS[before + i]) == ARGV[3 + 2 * to_take + i]
  end
  is_released = is_usual
    and type(call('DEL', unpack(KEYS, before + 1, before + to_release))) == 'number'
end
if not is_released then
  local function release_one(KEYS, ARGV)
--#include release
  end
  for i = 1, to_release do
    local at, n = before + i, to_release
    local keys = {KEYS[at], KEYS[at + n], KEYS[at + 2 * n], KEYS[at + 3 * n]}
    local has_run, reply = pcall(release_one, keys, {ARGV[3 + 2 * to_take + i], ARGV[3]})
    replies[to_take + i] = has_run and reply
  end
end

-- Only the common cases are handled here: the clock is ahead of the counter, and the lock is either
-- free or has another holder. In any other case the reply for the lock is nil.
for i = 1, to_take do
  local key, counter, value, floor = KEYS[i], KEYS[to_take + i], ARGV[2 * i + 2], ARGV[2 * i + 3]
  replies[i] = false
  local stored = call('GET', counter)
--#include clock_ahead
  if is_clock_ahead then
    local holder
    -- As in take.lua.
    if redis.REDIS_VERSION_NUM then
      holder = call('SET', key, value, 'NX', 'PX', ttl, 'GET')
    else
      holder = call('GET', key)
      if type(holder) ~= 'table' then
        holder = call('SET', key, value, 'NX', 'PX', ttl) or holder or ''
        holder = not holder.ok and holder
      end
    end
    if type(holder) == 'string' and holder ~= value then
      replies[i] = {TAKEN, call('PTTL', key), has_writer_keys and string.sub(holder, 1, 36) or nil}
    elseif not holder then
      local failure
      if has_writer_keys then
--#include fence_owner
        failure = set_fence_owner(KEYS[2 * to_take + i], value)
      end
      if not failure and call('SET', counter, floor, 'PX', COUNTER_TTL).ok then
        replies[i] = DONE
        taken = taken + 1
      else
        call('DEL', key)
      end
    end
  end
end

if is_released then
  if taken == to_take then
    return DONE
  end
  for i = 1, to_release do
    replies[to_take + i] = DONE
  end
end
return replies
