--#include holder_value
-- Definitions for finding a mutex's holder and its owner label. shared_owned.lua defines the same
-- names for shared locks.

-- Captures the UUID and the owner label of a value.
local LABELLED = '^([%x-]+):(.*)$'

-- Returns the values of the holders, or an error if the key holds something else.
local function holder_values()
  return type(holder) == 'table' and holder or {holder or nil}
end
