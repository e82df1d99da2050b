--#include places shared_writes fence grant wake_first
-- Functions that grant a shared lock to its waiters.
-- KEYS as in waiters.lua and shared_holders.lua

-- How many waiters are read at a time.
local CHUNK = 32
local MAX_LIMIT = 2 ^ 40

-- Returns a holder's first fencing token, or nil if the counter is unusable. A reader gets the last
-- writer's token, and any other holder gets a new one. A delayed request from a downgraded writer
-- also gets the last token, because a new one would be larger than the other readers' token.
--   is_holder  whether the value is already a holder
local function fence_of(floor, count, value, is_holder)
  local word = string.sub(value, 1, 7)
  if word == 'reader:' or (is_holder and word == 'writer:' and excess(value) == 0) then
    local last = redis.pcall('GET', KEYS[2])
    if last then
      readers_token = number_after(last, 0) and stored_number(last)
      return readers_token
    elseif readers_token then
      return readers_token
    end
    count = 1
  end
  return take_numbers(floor, count)
end

-- Grants the lock to waiters in FIFO order for as long as the next one fits, and notifies each of
-- them. The first waiter that does not fit blocks all of the waiters behind it. A waiter that wants
-- a different kind of lock than the holders have is removed, and gets an error on its next
-- heartbeat.
--   micros, caller, own   as in queue.lua
--   has_moved   whether a waiter may have reached the front of the queue without knowing it
local function let_in(micros, caller, own, has_moved)
  local now = math.floor(micros / 1000)
  if not held and survey(now) then
    -- The lock key was deleted along with its last holder, and a script cannot create it while its
    -- cluster slot is migrating. The next heartbeat will find the lock free.
    return nil
  end
  local number, is_blocked, has_let_in = nil, false, false
  for _ = 1, math.floor(MAX_DEAD / CHUNK) do
    local queued = redis.pcall('ZRANGE', KEYS[3], '0', digits(CHUNK - 1))
    local done = 0
    for _, value in ipairs(queued) do
      local rest, beat, ttl, fences, stamp, weight, limit, channel =
        living(redis.pcall('HGET', KEYS[4], value), now)
      weight, limit = tonumber(weight or 0), tonumber(limit or 0)
      local kind = rest and family(value)
      if kind and (held.family or kind) == kind and weight <= limit and limit <= MAX_LIMIT then
        if not has_room(weight, limit) then
          is_blocked = true
          break
        end
        local fence = fence_of(micros, fences, value)
        if not fence then
          is_blocked, number = true, number or false
          break
        end
        local lease = value == caller and ttl or math.min(rest, ttl)
        put_in(value, weight, now + lease)
        has_let_in = true
        if value == caller then
          number = fence
        else
          publish_grant(value, fence, fences, stamp, now - beat + lease, channel, own)
          own = nil
        end
      end
      done = done + 1
    end
    if done > 0 then
      drop(unpack(queued, 1, done))
      has_moved = true
    end
    if is_blocked or #queued < CHUNK then
      break
    end
  end
  if has_let_in then
    finish_grants(now)
  end
  if has_moved then
    wake_first(now, held.ends, caller)
  end
  return number
end

-- Keeps a share taken for another `rest` ms after its holder has released it, and lets the first
-- waiter know when to try again.
local function leave_taken(value, now, rest, weight)
  local is_taken = set_end(value, now, now + rest, weight)
  survey(now)
  wake_first(now, held.ends)
  return is_taken
end
