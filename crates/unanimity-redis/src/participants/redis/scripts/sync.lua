-- Writes a small value. Once it is on disk, everything before it is too.
--
-- Runs without `common.lua`. The command that needs no memory comes first, so that maxmemory does
-- not stop the script.

redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[1], '1')
