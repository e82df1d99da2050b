-- A mutex has no weight to lose. See shared_weight.lua for the shared version.
local function lacks_weight()
  return false
end
