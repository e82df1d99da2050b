-- A field name that no hash contains. Scripts that have no value of their own use it in the HDEL
-- that tests whether the server is writable. An empty string would be unsafe, because the key may
-- hold a user's hash.
local NO_FIELD = 'redlease:5e0c7b1a-93d4-4f6e-8a27-c41d06b9f358'
