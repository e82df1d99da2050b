--#include no_field writable queue owned
-- Takes the lock, or their shares of it, from the holders with one owner label, and grants it to waiters.
-- KEYS as in force_release.lua
-- ARGV[1] 'quorum' on a server of one, otherwise empty   ARGV[2] the owner label
-- Returns 1 (there were such holders) or 0.

-- The owner label in a value, if the value has the form that this crate writes.
local function label_in(value)
  local uuid, label = string.match(value, LABELLED)
  return uuid and #uuid == 36 and label
end

ensure_writable(NO_FIELD)
local micros = server_time()
local values = holder_values(math.floor(micros / 1000))
if values.err then
  return values
end
local was_held = false
for _, value in ipairs(values) do
  if label_in(value) == ARGV[2] then
    was_held = true
    take_out(value)
    if ARGV[1] == 'quorum' then
      -- As in force_release.lua.
--#include fence_owner
      set_fence_owner(KEYS[5], 'revoked:' .. value)
    end
  end
end
if not was_held then
  return 0
end
let_in(micros)
return 1
