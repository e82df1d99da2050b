--#include places shared_holders fence grant wake_first
-- Grants a shared lock to waiters, for the scripts that include this file.
-- KEYS as in waiters.lua and shared_holders.lua

-- How many waiters are read at a time.
local CHUNK = 32
local MAX_LIMIT = 2 ^ 40

-- The first fencing token of a holder; nil if the counter is unusable. A reader gets the token of the
-- last writer, and every other holder a new one. The late request of a downgraded writer also gets the
-- last token, because a new one would be larger than that of the other readers.
--   is_holder  whether the value is a holder already
local function fence_of(floor, count, value, is_holder)
  local word = string.sub(value, 1, 7)
  if word == 'reader:' or (is_holder and word == 'writer:' and excess(value) == 0) then
    local last = redis.pcall('GET', KEYS[2])
    if last then
      local fence = number_after(last, 0) and stored_number(last)
      if fence and not string.find(last, '^%d+$') then
        -- Earlier releases refuse a counter with an exponent, and readers would keep such a counter
        -- alive. So it is rewritten in plain digits.
        reserve(fence, 1)
      end
      return fence
    end
    count = 1
  end
  return take_numbers(floor, count)
end

-- Grants the lock to waiters from the head of the queue while there is room for the next one, and
-- notifies each. The first one without room blocks all behind it. A waiter for another kind of lock
-- than that of the holders is removed, and gets an error at its next heartbeat.
--   micros, caller, own   as in queue.lua
--   has_moved   whether a waiter may have become the first without knowing it
local function let_in(micros, caller, own, has_moved)
  local now = math.floor(micros / 1000)
  if not held and survey(now) then
    -- The lock key went with its last holder, and a script may not create it while its slot moves.
    -- The next heartbeat finds the lock free.
    return nil
  end
  local number, is_blocked, has_let_in = nil, false, false
  for _ = 1, MAX_DEAD / CHUNK do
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
    expire_with_last(now)
  end
  if has_moved then
    wake_first(now, held.ends, caller)
  end
  return number
end

-- Keeps a share taken for this long, although its holder has released it. The first waiter learns
-- when that ends.
local function leave_taken(value, now, rest)
  redis.call('ZADD', KEYS[1], digits(now + rest), value)
  expire_with_last(now)
  survey(now)
  wake_first(now, held.ends)
end
