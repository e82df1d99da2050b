--#include no_field writable queue owned
-- Takes the lock (or their shares of it) away from the holders that have the given owner label, and
-- grants it to the next waiters.
-- KEYS as in force_release.lua
-- ARGV[1] 'quorum' if this server is part of a quorum, otherwise empty   ARGV[2] the owner label
-- Returns 1 if there were any such holders, otherwise 0.

-- Extracts the owner label from a value, if the value is in the format that this crate writes.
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
      -- Keep the holder from restoring its key, as in force_release.lua.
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
