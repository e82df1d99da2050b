-- Formats a number for use in a command or a stored value.
-- Scripts never pass a Lua number directly to a command, because Redis 7.2.0 to 7.2.4 writes round
-- numbers with an exponent, and tostring() loses precision. Where defining a function would be too
-- slow, scripts call string.format directly.

local function digits(number)
  return string.format('%.0f', number)
end

-- Parses an integer from a reply, or returns nil if the reply is anything else. Exponents are
-- accepted because stored data may contain numbers such as 1.7982242e+15.
local function stored_number(reply)
  if type(reply) == 'string'
      and (string.find(reply, '^%d+$') or string.find(reply, '^%d%.?%d*e%+%d+$')) then
    local number = tonumber(reply)
    -- In Lua 5.4, a number with an exponent is a float until it is rounded.
    local whole = math.floor(number)
    return whole == number and whole or nil
  end
end
