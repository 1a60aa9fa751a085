-- Aborts: deletes the staged writes and releases the keys. If nothing is staged, records the id, so
-- that a prepare that is still in flight is rejected.

local id, own, kept_seconds = take(), take(), tonumber(take())
local packed = redis.call('HGET', prepared, id)
if packed then
    local staged = cmsgpack.unpack(packed)
    redis.call('ZREM', aborted, id) -- needs no memory, so maxmemory cannot stop the rest
    restore(staged)
    release(staged, own)
    redis.call('HDEL', prepared, id)
    return { 'done' }
elseif redis.call('ZSCORE', committed, id) then
    return { 'committed' }
end
redis.call('ZREM', aborted, id) -- as above
redis.call('ZREMRANGEBYSCORE', aborted, '-inf', now() - kept_seconds)
redis.call('ZADD', aborted, now(), id)
return { 'done' }
