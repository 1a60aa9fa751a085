-- Commits: applies the staged writes, writes the marker, releases the keys, and cleans up.
--
-- If Redis rejects a command partway through, the staged writes are kept, and a retried commit
-- applies them again.

local id, own, score = take(), take(), take()
local packed = redis.call('HGET', prepared, id)
if not packed then
    if redis.call('ZSCORE', committed, id) then
        return { 'done' }
    end
    return { redis.call('ZSCORE', aborted, id) and 'aborted' or 'never' }
end
local staged = cmsgpack.unpack(packed)
redis.call('ZREM', aborted, id) -- needs no memory, so maxmemory cannot stop the rest
restore(staged)
for _, operation in ipairs(staged.writes) do
    local answer = write(operation)
    if type(answer) == 'table' and answer.err then
        return answer
    end
end
redis.call('ZADD', committed, score ~= '' and score or now(), id)
release(staged, own)
redis.call('HDEL', prepared, id)
return { 'done' }
