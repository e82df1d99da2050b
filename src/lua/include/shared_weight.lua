-- Returns whether a holder's weight has disappeared, for example because the key was evicted. Other
-- clients could then acquire the lock at the same time, so the lease must be treated as lost (P1).
-- Only the holder's process can detect this. In Redis, the holder looks just like a downgraded
-- writer or the holder of a single permit.
--   weights  the weights key. Unrelated data in this key blocks all acquires, so it is not a loss.
--   weight   the holder's expected weight; nil means 1
local function lacks_weight(weights, value, weight)
  return tonumber(weight or 1) > 1
    and not (redis.pcall('HGET', weights, value) and redis.pcall('HGET', weights, ''))
end
