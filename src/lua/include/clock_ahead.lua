-- Detects the common case in which the fencing counter is missing or behind the clock, so that all
-- tokens from `floor` onwards are available. This is inlined because defining a function would slow
-- down every call. The including script must define:
--   floor   the caller's wall clock, us
--   stored  the result of redis.pcall('GET') for the counter
-- Numbers with 16 digits can be compared as strings. `floor` has 16 digits from 2001 to 2255.
local is_clock_ahead = #floor == 16 and floor < '9'
  and (not stored or (#stored == 16 and stored < floor and string.find(stored, '^%d+$')))
