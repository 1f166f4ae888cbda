-- How a Redlock node orders its holders, which is by their fencing tokens.

-- Returns the owner ID in `value` if it is a vote, and otherwise nil.
local function owner_of(value)
  return string.match(value or '', '^(%w+)#%d+$')
end

-- Returns the fencing token in an entry, or zero if there is none.
local function token_in(entry)
  return tonumber(field(entry, 'token')) or 0
end

-- Stores the entry `released` or `revoked`, unless it already names a later holder.
local function record_latest(record, name, owner, token)
  if token_in(redis.call('HGET', record, name)) <= tonumber(token) then
    redis.call('HSET', record, name, 'token=' .. token .. ' owner=' .. owner)
  end
end

-- Raises the node's fencing token, and returns whether it was lower. A delayed request must
-- never lower it.
local function raise_token(record, token)
  local stored_token = tonumber(redis.call('HGET', record, 'fencing')) or 0
  if stored_token < token then
    redis.call('HSET', record, 'fencing', format_integer(token))
  end
  return stored_token < token
end
