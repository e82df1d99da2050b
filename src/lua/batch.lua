--#include counter
-- Releases several locks, and then takes several, which may be the same ones.
-- KEYS for the locks to take, those of acquire.lua or acquire_member.lua: all lock keys, then all
-- counters, and so on; then those of release.lua for the locks to release, in the same order
-- ARGV[1] how many locks to take   ARGV[2] their ttl (ms)   ARGV[3] as ARGV[2] of release.lua
-- ARGV[4] onwards for each lock to take: value, floor of the fencing token (wall clock, us); then for
-- each lock to release: value
-- Returns DONE if all locks were taken and released. Otherwise returns a reply for each lock: that of
-- the script for one lock, or nil. After nil, nothing has changed, and that script has to be called. An
-- error would affect the other callers, so none is raised.
local DONE, TAKEN = 1, 0
local call = redis.pcall
local to_take, ttl = tonumber(ARGV[1]), ARGV[2]
local to_release = #ARGV - 3 - 2 * to_take
local before = #KEYS - 4 * to_release
local has_writer_keys = before == 5 * to_take
local replies, taken = {}, 0

-- Usually all are ours, and nobody waits for any of them.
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

-- Handles only the usual cases: the clock is ahead of the counter, and the lock is free or somebody
-- else's. Any other lock gets nil.
for i = 1, to_take do
  local key, counter, value, floor = KEYS[i], KEYS[to_take + i], ARGV[2 * i + 2], ARGV[2 * i + 3]
  replies[i] = false
  local stored = call('GET', counter)
--#include clock_ahead
  if is_clock_ahead then
    local holder
    if redis.REDIS_VERSION_NUM then
      -- As in take.lua.
      holder = call('SET', key, value, 'NX', 'PX', ttl, 'GET')
    else
      holder = call('SET', key, value, 'NX', 'PX', ttl) or call('GET', key) or ''
      holder = not holder.ok and holder
    end
    if type(holder) == 'string' and holder ~= value then
      replies[i] = {TAKEN, call('PTTL', key), has_writer_keys and string.sub(holder, 1, 36) or nil}
    elseif not holder then
      if call('SET', counter, floor, 'PX', COUNTER_TTL).ok and (not has_writer_keys
          or call('SET', KEYS[2 * to_take + i], value, 'PX', COUNTER_TTL).ok) then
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
