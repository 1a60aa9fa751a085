-- Returns the permissions that the user lacks for the other scripts, as arguments for ACL SETUSER.
--
-- Runs without `common.lua`. To avoid side effects, it tries each command on a key that does not
-- exist, and passes HSET an extra argument.

local nothing = KEYS[1]
local tried = {
    { 'TYPE', nothing },
    { 'EXISTS', nothing },
    { 'GET', nothing },
    { 'SET', nothing, '', 'XX' },
    { 'DEL', nothing },
    { 'PTTL', nothing },
    { 'PERSIST', nothing },
    { 'PEXPIREAT', nothing, '1' },
    { 'HGET', nothing, '' },
    { 'HSET', nothing, '', '', '' },
    { 'HDEL', nothing, '' },
    { 'HEXISTS', nothing, '' },
    { 'HKEYS', nothing },
    { 'ZADD', nothing, 'XX', '1', '' },
    { 'ZSCORE', nothing, '' },
    { 'ZREM', nothing, '' },
    { 'ZRANGEBYSCORE', nothing, '0', '0' },
    { 'ZREMRANGEBYSCORE', nothing, '0', '0' },
}
local lacks, lacks_keys = {}, false
for _, command in ipairs(tried) do
    local answer = redis.pcall(unpack(command))
    local refusal = type(answer) == 'table' and answer.err or ''
    -- The error text differs between versions.
    if string.find(refusal, 'access') then
        lacks_keys = true
    elseif string.find(refusal, "can't run") or string.find(refusal, 'no permissions') then
        lacks[#lacks + 1] = '+' .. string.lower(command[1])
    end
end
if lacks_keys then
    lacks[#lacks + 1] = '~unanimity:*'
end
return lacks
