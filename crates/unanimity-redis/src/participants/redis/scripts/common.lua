-- Code shared by the Redis store's scripts: keys, argument parsing, key holders and checks.
--
-- This file is prepended to each script. `participants/redis` sends the arguments. Invariants: a
-- script is atomic, but Redis does not roll back, so everything that can be rejected is checked
-- before the first write; once a script has run a write command that needs no memory, maxmemory no
-- longer stops it, so commits and aborts also work on a full server.

local prepared, committed, aborted, held, tokens, standing, steps, stepped = unpack(KEYS)

local next_argument = 0
local function take()
    next_argument = next_argument + 1
    return ARGV[next_argument]
end

-- The server's time in milliseconds. It is derived from a key's TTL, so that the user does not need
-- permission to run TIME.
local clock, clock_ends = 'unanimity:clock', 32503680000000
local function milliseconds()
    local left = redis.call('PTTL', clock)
    if left < 0 then
        redis.call('SET', clock, '')
        redis.call('PEXPIREAT', clock, string.format('%.0f', clock_ends))
        left = redis.call('PTTL', clock)
    end
    return clock_ends - left
end

local function now()
    return math.floor(milliseconds() / 1000)
end

-- Extracts the id from a holder string, where it precedes the journal and the store.
local function id_of(holder)
    return string.sub(holder, 1, (string.find(holder, '\0', 1, true) or 0) - 1)
end

-- The id of the prepared transaction that holds a key, if any.
local function holder_of(key)
    local holder = redis.call('HGET', held, key)
    return holder and id_of(holder)
end

local function take_operations()
    local operations = {}
    for index = 1, tonumber(take()) do
        operations[index] = { kind = take(), key = take(), argument = take(), ttl = take() }
    end
    return operations
end

local function is_write(operation)
    return operation.kind == 'put' or operation.kind == 'delete'
end

-- The type of a key's value, or 'none' if the key does not exist.
local function type_of(key)
    return redis.call('TYPE', key).ok
end

-- Returns nil if a check passes, and otherwise the type of the key's value. `planned` is the value
-- after the transaction's earlier operations: false if deleted, nil if they do not write the key.
local function failed_check(operation, planned)
    local kind = planned == nil and type_of(operation.key) or planned and 'string' or 'none'
    if operation.kind == 'exists' then
        return (operation.argument == '1') ~= (kind ~= 'none') and kind or nil
    end
    if kind ~= 'string' then
        return kind
    end
    local value = planned or redis.call('GET', operation.key)
    return value ~= operation.argument and kind or nil
end

-- Whether the ACL forbids the user to write a key, if the server can report that in advance.
local function is_forbidden(operation)
    if not is_write(operation) or not redis.acl_check_cmd then
        return false
    end
    if operation.kind == 'put' then
        return not redis.acl_check_cmd('SET', operation.key, '')
    end
    return not redis.acl_check_cmd('DEL', operation.key)
end

local function write(operation)
    if operation.kind == 'delete' then
        return redis.pcall('DEL', operation.key)
    elseif operation.ttl ~= '' then
        return redis.pcall('SET', operation.key, operation.argument, 'PX', operation.ttl)
    end
    return redis.pcall('SET', operation.key, operation.argument)
end

-- Releases the keys and the locks of a prepared transaction.
local function release(staged, holder)
    for _, key in ipairs(staged.keys) do
        if redis.call('HGET', held, key) == holder then
            redis.call('HDEL', held, key)
        end
    end
    for _, resource in ipairs(staged.resources) do
        local left = {}
        for _, lock in ipairs(cmsgpack.unpack(redis.call('HGET', standing, resource) or '\144')) do
            if lock.holder ~= holder then
                left[#left + 1] = lock
            end
        end
        if #left > 0 then
            redis.call('HSET', standing, resource, cmsgpack.pack(left))
        else
            redis.call('HDEL', standing, resource)
        end
    end
end

-- Restores the expiry of keys whose expiry was suspended.
local function restore(staged)
    for _, kept in ipairs(staged.kept) do
        redis.call('PEXPIREAT', kept.key, kept.at)
    end
end
