-- Prepares: checks fencing tokens, keys and values; then stages the writes and holds the keys.
--
-- A checked key does not expire while the transaction is prepared. Its TTL is restored later.

local id, own = take(), take()
if redis.call('HEXISTS', prepared, id) == 1 then
    return { 'prepared' }
elseif redis.call('ZSCORE', committed, id) then
    return { 'committed' }
elseif redis.call('ZSCORE', aborted, id) then
    return { 'aborted' }
end

-- Tokens are compared as 20-digit strings, because Lua numbers have only 53 bits of precision.
local fences, own_tokens = {}, {}
for index = 1, tonumber(take()) do
    local fence = { resource = take(), mode = take(), token = take(), against = take() }
    fences[index] = fence
    own_tokens[fence.resource .. '\0' .. fence.mode .. '\0' .. fence.token] = true
end
local function is_own(resource, mode, token)
    return own_tokens[resource .. '\0' .. mode .. '\0' .. token]
end
for index, fence in ipairs(fences) do
    for mode in string.gmatch(fence.against, '[^,]+') do
        local token = redis.call('HGET', tokens, mode .. ':' .. fence.resource)
        if token and token > fence.token and not is_own(fence.resource, mode, token) then
            return { 'outdated', tostring(index), mode, token }
        end
    end
end
for _, fence in ipairs(fences) do
    local locks = cmsgpack.unpack(redis.call('HGET', standing, fence.resource) or '\144')
    for _, other in ipairs(locks) do
        local against = ',' .. fence.against .. ','
        local conflicts = string.find(against, ',' .. other.mode .. ',', 1, true)
        if conflicts and not is_own(fence.resource, other.mode, other.token) then
            return { 'conflict', fence.resource, other.mode, other.token, id_of(other.holder) }
        end
    end
end

local operations = take_operations()
local planned, last, order, keys, seen, kept = {}, {}, {}, {}, {}, {}
for index, operation in ipairs(operations) do
    local key = operation.key
    local holder = holder_of(key)
    if holder then
        return { 'held', tostring(index), holder }
    elseif is_forbidden(operation) then
        return { 'forbidden', tostring(index) }
    end
    if not seen[key] then
        seen[key] = true
        keys[#keys + 1] = key
    end
    if is_write(operation) then
        planned[key] = operation.kind == 'put' and operation.argument
        if not last[key] then
            order[#order + 1] = key
        end
        last[key] = operation
    else
        local kind = failed_check(operation, planned[key])
        if kind then
            return { 'check', tostring(index), kind }
        end
        if planned[key] == nil then
            local left = redis.call('PTTL', key)
            -- A key that this user may only read keeps its expiry.
            if left >= 0 and (not redis.acl_check_cmd or redis.acl_check_cmd('PERSIST', key)) then
                kept[key] = left
            end
        end
    end
end

-- Writes start here. The first command is one that a full server rejects.
local function raise_tokens()
    for _, fence in ipairs(fences) do
        local field = fence.mode .. ':' .. fence.resource
        local token = redis.call('HGET', tokens, field)
        if not token or token < fence.token then
            redis.call('HSET', tokens, field, fence.token)
        end
    end
end
if #order == 0 then
    raise_tokens()
    return { 'read_only' }
end

local staged = { writes = {}, keys = keys, resources = {}, kept = {} }
for index, key in ipairs(order) do
    staged.writes[index] = last[key]
end
local time = milliseconds()
for key, left in pairs(kept) do
    local at = string.format('%.0f', time + left)
    staged.kept[#staged.kept + 1] = { key = key, at = at }
end
local locks = {}
for _, fence in ipairs(fences) do
    if not locks[fence.resource] then
        locks[fence.resource] = cmsgpack.unpack(
            redis.call('HGET', standing, fence.resource) or '\144')
        staged.resources[#staged.resources + 1] = fence.resource
    end
    local list = locks[fence.resource]
    list[#list + 1] = { mode = fence.mode, token = fence.token, holder = own }
end
redis.call('HSET', prepared, id, cmsgpack.pack(staged))
for _, key in ipairs(keys) do
    redis.call('HSET', held, key, own)
end
for resource, list in pairs(locks) do
    redis.call('HSET', standing, resource, cmsgpack.pack(list))
end
raise_tokens()
for key in pairs(kept) do
    redis.call('PERSIST', key)
end
return { 'commit' }
