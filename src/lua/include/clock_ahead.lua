-- Recognizes the usual case of the fencing counter, for the scripts that include this file: the counter
-- is missing or behind the clock, so the tokens from the floor on are free. This is not a function,
-- because creating one would cost time in each call.
--   floor   the caller's wall clock, us
--   stored  the result of redis.pcall('GET') for the counter
-- Numbers of 16 digits can be compared as text. The floor has 16 digits from 2001 to 2255.
local is_clock_ahead = #floor == 16 and floor < '9'
  and (not stored or (#stored == 16 and stored < floor and string.find(stored, '^%d+$')))
