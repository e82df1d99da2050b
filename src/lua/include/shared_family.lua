-- Maps a value's prefix to the kind of shared lock that it belongs to. Values with any other prefix
-- were not written by this crate.
local FAMILY = {['permit:'] = 'semaphore', ['reader:'] = 'rwlock', ['writer:'] = 'rwlock'}
local OTHER_KIND = {err = 'WRONGTYPE the key holds another kind of lock'}
