--#include shared_holders
-- The equivalent of owned.lua for shared locks.

local LABELLED = '^%l+:([%x-]+):(.*)$'

local function holder_values(now)
  local members = redis.call('ZRANGE', KEYS[1], '0', '-1', 'WITHSCORES')
  local values = {}
  for i = 1, #members, 2 do
    if family(members[i]) and tonumber(members[i + 1]) > now then
      values[#values + 1] = members[i]
    end
  end
  return values
end
