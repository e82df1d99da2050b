--#include writable queue holders weight
-- The slow path of a heartbeat, for a waiter that may be able to get the lock or already holds it.
local failure = refusal(value, now)
if failure then
  ensure_writable(value)
  -- Remove the waiter so that it does not block the ones behind it.
  drop(value)
  return failure
end
local is_holder = holds(value, now)
if is_holder then
  drop(value)
  local fence = fence_of(ARGV[2], tonumber(ARGV[5]), value, is_holder)
  if not fence then
    ensure_writable(value)
    take_out(value)
    return {BAD_COUNTER, 0}
  end
  -- The caller assumes that its lease lasts a full TTL from this request.
  is_holder = extend(value, now, ARGV[4]) and not lacks_weight(KEYS[5], value, ARGV[7])
  return {is_holder and GRANTED_EARLIER or GRANT_LOST, fence}
end
take_place()
local fence = let_in(micros, value)
if fence then
  return {GRANTED_NOW, fence}
elseif fence == false then
  drop(value)
  return {BAD_COUNTER, 0}
end
return wait(until_first_end(now))
