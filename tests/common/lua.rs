//! The Lua scripts, for tests that call them directly.

#[path = "../../src/backend/redis/script/text.rs"]
mod script;

/// Matches a locker's default.
const COUNTER_TTL_MILLIS: u64 = 3_600_000;

/// Shadows `redis` with a wrapper that raises an error if a command is passed a number.
const REFUSE_NUMBERS: &str = "
local function strict(call)
  return function(command, ...)
    for _, word in ipairs({...}) do
      if type(word) == 'number' then error('a number for ' .. command .. ': ' .. word) end
    end
    return call(command, ...)
  end
end
local redis = {
  call = strict(redis.call), pcall = strict(redis.pcall),
  acl_check_cmd = redis.acl_check_cmd, REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM,
}
";

/// Shadows `math` with the part of it that the scripts need, and raises an error where Lua 5.4 would
/// behave differently from the Lua 5.1 in Redis.
const STRICT_MATH: &str = "
local function comparing(name)
  return function(...)
    for _, number in ipairs({...}) do
      if type(number) ~= 'number' then error('a ' .. type(number) .. ' for math.' .. name) end
      if number == 2 ^ 63 then error('an integer overflow in math.' .. name) end
    end
    return math[name](...)
  end
end
local math = {
  min = comparing('min'), max = comparing('max'),
  abs = math.abs, ceil = math.ceil, floor = math.floor, huge = math.huge,
}
";

/// Shadows `redis` with a wrapper that returns scores and the time as numbers, as Dragonfly does.
/// It also hides what Redis 7.0 added to that table.
const NUMERIC_REPLIES: &str = "
local function numeric(call)
  return function(command, ...)
    local reply = call(command, ...)
    local has_scores = command == 'ZPOPMIN' or select(-1, command, ...) == 'WITHSCORES'
    if command == 'ZSCORE' and type(reply) == 'string' then
      return tonumber(reply)
    elseif command == 'TIME' or has_scores then
      local step = has_scores and 2 or 1
      for i = step, #reply, step do reply[i] = tonumber(reply[i]) end
    end
    return reply
  end
end
local redis = {call = numeric(redis.call), pcall = numeric(redis.pcall)}
";

/// Shadows `redis` with a wrapper in which `SET NX` overwrites a key of another type, as on Kvrocks.
/// It also hides what Redis 7.0 added to that table.
const OVERWRITING_SET: &str = "
local function overwriting(call)
  return function(command, ...)
    local key, _, option = ...
    if command == 'SET' and option == 'NX' and type(redis.pcall('GET', key)) == 'table' then
      redis.call('DEL', key)
    end
    return call(command, ...)
  end
end
local redis = {call = overwriting(redis.call), pcall = overwriting(redis.pcall)}
";

/// Runs `script`, and raises an error if it leaves a key without a TTL that was not like that before.
const REQUIRE_TTLS: &str = "
local function is_permanent(key)
  return redis.pcall('PTTL', key) == -1 and redis.call('EXISTS', key) == 1
end
local was_permanent = {}
for i, key in ipairs(KEYS) do was_permanent[i] = is_permanent(key) end
local reply = script()
for i, key in ipairs(KEYS) do
  if is_permanent(key) and not was_permanent[i] then error(key .. ' is left without a TTL') end
end
return reply
";

/// Returns the source of a script as a locker sends it.
pub fn source(name: &str) -> String {
    script::text(name, COUNTER_TTL_MILLIS)
}

/// Returns the source of a script, modified by [`strict`]. It also fails if it creates a key without
/// a TTL, or removes a key's TTL.
pub fn text(name: &str) -> String {
    let code = source(name);
    strict(&format!("local function script()\n{code}end{REQUIRE_TTLS}"))
}

/// Makes a script fail if it passes a number to a command, which some servers would format in
/// exponent notation, or a string to `math.min` or `math.max`, which Lua 5.4 would not convert.
pub fn strict(code: &str) -> String {
    format!("{REFUSE_NUMBERS}{STRICT_MATH}{code}")
}

/// Makes a script receive scores and the time as numbers instead of strings.
pub fn with_numeric_replies(code: &str) -> String {
    format!("{NUMERIC_REPLIES}{code}")
}

/// Makes a script take its paths for older servers, and lets `SET NX` overwrite other types.
pub fn with_overwriting_set(code: &str) -> String {
    format!("{OVERWRITING_SET}{code}")
}
