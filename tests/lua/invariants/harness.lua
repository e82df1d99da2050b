-- Stores a lock's state, runs `script` on it, and reports what is left. This is a single call, so a
-- slow machine cannot make a key expire. All times are in ms since the call started.
-- KEYS every key that the script may use, starting with those of shared_acquire.lua
-- ARGV[1] the commands that store the state, one per line, with tabs between words. `@N` is a time.
-- ARGV[2] the keys to delete before the script's command number ARGV[3], unless it has set their TTL
-- ARGV[4] the number of a command before which the lock key expires, even if the script has set its TTL
-- ARGV[5] 1 to hide the server's version   ARGV[6] the commands that fail, separated by spaces
-- ARGV[7], ARGV[8] the script's KEYS and ARGV

local function split(text, separator)
  local parts = {}
  for part in string.gmatch(text .. separator, '(.-)' .. separator) do
    parts[#parts + 1] = part
  end
  return text == '' and {} or parts
end

local function clock()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

local start = clock()
redis.call('DEL', unpack(KEYS))
local commands = string.gsub(ARGV[1], '@(-?%d+)', function(ms) return string.format('%.0f', start + ms) end)
for _, command in ipairs(split(commands, '\n')) do
  redis.call(unpack(split(command, '\t')))
end

local can_expire = {}
for _, key in ipairs(KEYS) do
  can_expire[key] = redis.call('EXISTS', key) == 1
end

-- For each command, its key if that could still have expired.
local at_risk, expired, messages = {}, {}, {}
-- The numbers of the commands that use the lock key after the script has set its TTL.
local after_extension = {}
local function wrap(call, fail)
  return function(command, key, ...)
    at_risk[#at_risk + 1] = can_expire[key or ''] and key or ''
    for _, expiring in ipairs(#at_risk == tonumber(ARGV[3]) and split(ARGV[2], '\t') or {}) do
      if can_expire[expiring] then
        redis.call('DEL', expiring)
        expired[#expired + 1] = expiring
      end
    end
    if key == KEYS[1] and not can_expire[key] and redis.call('PTTL', key) > 0 then
      after_extension[#after_extension + 1] = #at_risk
      if #at_risk == tonumber(ARGV[4]) then
        redis.call('DEL', key)
      end
    end
    if string.find(' ' .. ARGV[6] .. ' ', ' ' .. command .. ' ', 1, true) then
      return fail('ERR refused')
    elseif not key then
      return call(command)
    elseif command == 'PUBLISH' then
      messages[#messages + 1] = ...
      return 1
    end
    local reply = call(command, key, ...)
    local has_set_ttl = (command == 'PEXPIRE' and reply == 1) or (command == 'SET' and select(2, ...) ~= 'NX')
    if can_expire[key] and (has_set_ttl or redis.call('EXISTS', key) == 0) then
      can_expire[key] = false
    end
    return reply
  end
end

local wrapped = {
  call = wrap(redis.call, error),
  pcall = wrap(redis.pcall, function(text) return {err = text} end),
  REDIS_VERSION_NUM = ARGV[5] ~= '1' and redis.REDIS_VERSION_NUM or nil,
}
local has_run, reply = pcall(script, wrapped, split(ARGV[7], '\t'), split(ARGV[8], '\t'))
local failure = not has_run and reply or type(reply) == 'table' and reply.err
if failure then
  assert(string.find(tostring(failure), 'ERR refused', 1, true), failure)
  reply = false
end

-- When each key expires. Reading the clock last means that this is never too early.
local expiries, expiry_of = {}, {}
for _, key in ipairs(KEYS) do
  -- Kvrocks still reports a TTL for a key whose last member was removed.
  if redis.call('EXISTS', key) == 1 then
    local ttl = redis.call('PTTL', key)
    assert(ttl ~= -1, key .. ' is left without a TTL')
    expiry_of[key] = clock() - start + ttl
    expiries[#expiries + 1] = key
    expiries[#expiries + 1] = expiry_of[key]
  end
end
local leases = redis.pcall('ZRANGE', KEYS[1], '0', '-1', 'WITHSCORES')
for i = 2, #leases, 2 do
  leases[i] = leases[i] - start
end
if leases.err then
  leases = {redis.call('GET', KEYS[1]), expiry_of[KEYS[1]]}
end
return {
  reply, at_risk, after_extension, expired, messages, expiries, leases, redis.call('HGETALL', KEYS[5]),
  redis.call('GET', KEYS[2]), redis.call('ZRANGE', KEYS[3], '0', '-1'), redis.call('HKEYS', KEYS[4]), clock() - start,
}
