--#include up_to_date shared_holders count
-- Returns the holders and waiters of a shared lock.
-- KEYS as in shared_acquire.lua   ARGV[1] a sample value that identifies the expected kind of lock
-- Returns {waiters, value, weight, ms left on its lease, value, …}, with the holders sorted by
-- expiry. See count.lua for the format of the waiters.
local members = redis.call('ZRANGE', KEYS[1], '0', '-1', 'WITHSCORES')
local reply = {waiting}
local is_weighed = excess('') > 0
for i = 1, #members, 2 do
  local value, rest = members[i], members[i + 1] - now
  local kind = family(value)
  if not kind or (rest > 0 and kind ~= family(ARGV[1])) then
    return OTHER_KIND
  elseif rest > 0 then
    local more = is_weighed and excess(value) or 0
    reply[#reply + 1] = value
    reply[#reply + 1] = more < math.huge and more + 1 or 1
    reply[#reply + 1] = math.ceil(math.min(rest, MAX_LEASE))
  end
end
return reply
