-- A field that no hash has, for scripts that send HDEL only to find out whether the server may write, and
-- have no value of their own. The empty string would not do: the key may hold a user's hash.
local NO_FIELD = 'redlease:5e0c7b1a-93d4-4f6e-8a27-c41d06b9f358'
