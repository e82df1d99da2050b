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

/// Returns the source of a script, modified to fail if it passes a number to a command. Some
/// servers would format that number in exponent notation.
pub fn text(name: &str) -> String {
    refusing_numbers(&script::text(name, COUNTER_TTL_MILLIS))
}

pub fn refusing_numbers(code: &str) -> String {
    format!("{REFUSE_NUMBERS}{code}")
}
