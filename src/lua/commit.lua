--#include find weight
-- Runs a user's commands if locks are ours; otherwise changes nothing.
-- KEYS the lock keys; for a holder that weighs more than 1, the key of the weights; in a cluster, then
-- all keys that the commands may touch
-- ARGV[1] how many locks   ARGV[2] 1 in a cluster, else 0   ARGV[3] the holder's weight
-- ARGV[4] how many replicas have to confirm the commit
-- ARGV[5] onwards: the value for each lock; then how many words of the commands are names of the locks'
-- own keys, and these names; then for each command the number of its words, and the words
-- Returns {RUN, the reply to each command}. If nothing was run: {STOLEN, n} or {REMOVED, n} about
-- lock n; {INVALID, n, error}, {FORBIDDEN, n}, {UNDECLARED_KEY, n, key} or {OWN_KEY, n, key} about
-- command n.
local RUN, STOLEN, REMOVED, INVALID, FORBIDDEN, UNDECLARED_KEY, OWN_KEY = 1, 0, -1, 2, 3, 4, 5
-- The commands that may name one of the lock's own keys, because they only read. Asking the server
-- which commands only read would need another permission.
local READS = ' EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME DUMP OBJECT MEMORY GET MGET GETRANGE STRLEN'
  .. ' ZCARD ZCOUNT ZSCORE ZMSCORE ZRANK ZREVRANK ZRANGE ZREVRANGE ZRANGEBYSCORE ZREVRANGEBYSCORE ZSCAN'
  .. ' HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS HSCAN '
local locks, is_cluster = tonumber(ARGV[1]), ARGV[2] == '1'
for n = 1, locks do
  local value = ARGV[n + 4]
  local held = not lacks_weight(KEYS[locks + 1], value, ARGV[3]) and find(KEYS[n], value)
  if held ~= value then
--#include writable
    -- A loss counts only if this server may write.
    ensure_authoritative(held, value)
    return {held and STOLEN or REMOVED, n}
  end
end

-- All commands are run or none. A server that refuses writes or has no memory left returns an error
-- even for a write that changes nothing.
--#include dry_write
if type(written) == 'table' and written.err then
  error(written.err, 0)
end

local is_declared = {}
for _, key in ipairs(is_cluster and KEYS or {}) do
  is_declared[key] = true
end
local is_own, last_own = {}, locks + 5 + ARGV[locks + 5]
for at = locks + 6, last_own do
  is_own[ARGV[at]] = true
end
-- redis.pcall reports an invalid command only after the earlier ones have run. So the server is asked
-- about all commands first, as far as it can tell.
local commands, at = {}, last_own + 1
while ARGV[at] do
  local last = at + ARGV[at]
  local command, n = {unpack(ARGV, at + 1, last)}, #commands + 1
  -- GETKEYS needs more than one word, and a command of one word has no key.
  local keys = #command > 1 and redis.pcall('COMMAND', 'GETKEYS', unpack(command)) or {}
  if keys.err and string.find(keys.err, 'Invalid', 1, true) then
    return {INVALID, n, keys.err}
  elseif keys.err and is_cluster and not string.find(keys.err, 'no key', 1, true) then
    error(keys.err .. ' (COMMAND GETKEYS)', 0)
  end
  -- redis.acl_check_cmd exists from version 7.0 on.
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

-- WAIT covers only what its own connection wrote, and the commands may write nothing if an earlier
-- attempt has run them. So the lock's remaining TTL is written again (P14). If somebody has removed the
-- TTL, there is no such write until a renewal sets the TTL again.
if ARGV[4] ~= '0' then
  local rest = redis.call('PTTL', KEYS[1])
  if rest > 0 then
    redis.call('PEXPIRE', KEYS[1], string.format('%.0f', rest))
  end
end

local replies = {RUN}
for n, command in ipairs(commands) do
  replies[n + 1] = redis.pcall(unpack(command))
end
return replies
