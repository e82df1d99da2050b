-- Returns `value` if it holds a share of the lock, or false if its lease has ended.
local function find(key, value)
  local ends = redis.pcall('ZSCORE', key, value)
  if type(ends) == 'table' then
    return ends
  end
  local time = redis.call('TIME')
  return tonumber(ends or 0) > time[1] * 1000 + math.floor(time[2] / 1000) and value
end
