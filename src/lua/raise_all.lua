--#include writable fence
-- Writes the fencing token of several locks to those counters that are behind it.
-- KEYS for each lock: lock key, fencing counter
-- ARGV[1] fencing token   ARGV[2] onwards: the value for each
-- Returns RAISED, or NOT_RAISED if one of the locks is no longer ours, or its counter is beyond the
-- token.
local RAISED, NOT_RAISED = 1, 0
local number = tonumber(ARGV[1])
for i = 1, #KEYS / 2 do
  local free
  -- Only the holder may write, because somebody else may already have a larger token.
  if redis.call('GET', KEYS[2 * i - 1]) == ARGV[i + 1] then
    free = number_after(redis.pcall('GET', KEYS[2 * i]), ARGV[1])
  end
  if free ~= number and free ~= number + 1 then
    ensure_writable(ARGV[2])
    return NOT_RAISED
  end
  -- WAIT covers only what its own connection wrote, so this writes even if an earlier attempt has
  -- raised the counter (P14).
  redis.call('SET', KEYS[2 * i], ARGV[1], 'PX', COUNTER_TTL)
end
return RAISED
