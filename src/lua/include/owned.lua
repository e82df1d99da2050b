--#include holder_value
-- The holder of a mutex and its owner label, for the scripts that include this file. For shared locks,
-- shared_owned.lua has the same names.

-- Captures the UUID and the owner label of a value.
local LABELLED = '^([%x-]+):(.*)$'

-- The values that have the lock, or an error if the key holds something else.
local function holder_values()
  return type(holder) == 'table' and holder or {holder or nil}
end
