--#include find weight
-- Runs the user's commands if we still hold all of the given locks. Otherwise changes nothing.
-- KEYS the lock keys, then the weights key if the holder's weight is greater than 1, then (in a
-- cluster) every key that the commands may touch
-- ARGV[1] number of locks   ARGV[2] 1 in a cluster, else 0   ARGV[3] the holder's weight
-- ARGV[4] onwards, in this order:
--   - the value for each lock
--   - the number of words in the commands that name one of the locks' own keys, then those names
--   - for each command, its number of words and then the words
--   - 1 if replicas will be asked to confirm the commit, else 0
--   - the time at which the request expires, in us
-- Returns {RUN, the time, the reply to each command}. If nothing was run, returns {EXPIRED, the time},
-- {STOLEN, n} or {REMOVED, n} for lock n, or one of {INVALID, n, error}, {FORBIDDEN, n},
-- {UNDECLARED_KEY, n, key} and {OWN_KEY, n, key} for command n.
local RUN, STOLEN, REMOVED, INVALID, FORBIDDEN, UNDECLARED_KEY, OWN_KEY, EXPIRED = 1, 0, -1, 2, 3, 4, 5, 6
-- Read-only commands, which are allowed to name one of the lock's own keys. The list is hard-coded
-- because asking the server for it would require another ACL permission.
local READS = ' EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME DUMP OBJECT MEMORY GET MGET GETRANGE STRLEN'
  .. ' ZCARD ZCOUNT ZSCORE ZMSCORE ZRANK ZREVRANK ZRANGE ZREVRANGE ZRANGEBYSCORE ZREVRANGEBYSCORE ZSCAN'
  .. ' HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS HSCAN '
local locks, is_cluster = tonumber(ARGV[1]), ARGV[2] == '1'
for n = 1, locks do
  local value = ARGV[n + 3]
  local held = not lacks_weight(KEYS[locks + 1], value, ARGV[3]) and find(KEYS[n], value)
  if held ~= value then
--#include writable
    -- Only a writable server can be trusted to report that the lock is lost.
    ensure_authoritative(held, value)
    return {held and STOLEN or REMOVED, n}
  end
end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
if now >= tonumber(ARGV[#ARGV]) then
  return {EXPIRED, now}
end

-- Either all of the commands must run or none, so try a no-op write first. It fails if the server
-- is refusing writes or is out of memory.
--#include dry_write
if type(written) == 'table' and written.err then
  error(written.err, 0)
elseif type(written) == 'table' then
  -- The write was not a no-op, so the key has just expired.
  redis.call('DEL', KEYS[1])
  return {REMOVED, 1}
end

local is_declared = {}
for _, key in ipairs(is_cluster and KEYS or {}) do
  is_declared[key] = true
end
local is_own, last_own = {}, locks + 4 + ARGV[locks + 4]
for at = locks + 5, last_own do
  is_own[ARGV[at]] = true
end
-- redis.pcall would only report an invalid command after the earlier ones had already run, so have
-- the server validate all of them up front, as far as it can.
local commands, at = {}, last_own + 1
while at < #ARGV - 1 do
  local last = at + ARGV[at]
  local command, n = {unpack(ARGV, at + 1, last)}, #commands + 1
  -- GETKEYS rejects a command without arguments, but such a command has no keys anyway.
  local keys = #command > 1 and redis.pcall('COMMAND', 'GETKEYS', unpack(command)) or {}
  if keys.err and string.find(keys.err, 'Invalid', 1, true) then
    return {INVALID, n, keys.err}
  elseif keys.err and is_cluster and not string.find(keys.err, 'no key', 1, true) then
    error(keys.err .. ' (COMMAND GETKEYS)', 0)
  end
  -- redis.acl_check_cmd was added in Redis 7.0.
  if redis.acl_check_cmd then
    local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
    if is_known and not is_allowed then
      return {FORBIDDEN, n}
    end
  end
  for _, key in ipairs(keys) do
    if is_own[key] and not string.find(READS, ' ' .. string.upper(command[1]) .. ' ', 1, true) then
      return {OWN_KEY, n, key}
    elseif is_cluster and not is_declared[key] then
      return {UNDECLARED_KEY, n, key}
    end
  end
  commands[n], at = command, last + 1
end

-- WAIT only covers writes made on its own connection, and the commands may write nothing if an
-- earlier attempt already ran them. Rewrite the lock's remaining TTL so that WAIT has a write to
-- confirm (P14). If another client has removed the TTL, this write is skipped until a renewal
-- restores it.
if ARGV[#ARGV - 1] ~= '0' then
  local rest = redis.call('PTTL', KEYS[1])
  if rest == -2 or (rest > 0 and redis.call('PEXPIRE', KEYS[1], string.format('%.0f', rest)) == 0) then
    return {REMOVED, 1}
  end
end

local replies = {RUN, now}
for n, command in ipairs(commands) do
  replies[n + 2] = redis.pcall(unpack(command))
end
return replies
