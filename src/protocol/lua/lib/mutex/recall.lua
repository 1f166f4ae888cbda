-- Makes a record that has forgotten `owner` name it as the last holder again, so that its release
-- can record its ending. With the token restored, no sighting of it starts a protective cooldown.
-- Takes the lock's current value, and returns the one that the release should end.
--
-- A repeated release finds a token that is at least its own, and so changes nothing.
local function recall_holder(record, value, owner, crash, testimony)
  if not testimony then
    return value
  end
  local fields = redis.call('HMGET', record, 'fencing', 'holder')
  local is_forgotten = (tonumber(fields[1]) or 0) < tonumber(testimony.token)
  -- A lease with an older token most likely comes from a snapshot. But a new primary whose clock is
  -- behind may have granted it, and ending it would then admit a second holder.
  if not is_forgotten or value == field(fields[2], 'owner') then
    return value
  end
  local is_certain = not may_have_expired(record, testimony)
  if crash and not is_certain then
    return value
  end

  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder')
  redis.call('HSET', record, 'fencing', testimony.token)
  if not is_certain then
    -- A token alone is harmless, unlike a former holder's crash, cooldown or completion.
    retain_record(record, nil, 0, CLEAN_RETENTION_MS)
    return value
  end
  redis.call('HSET', record, 'holder', 'owner=' .. owner)
  if not value or has_prefix(value, RESERVED_PREFIX) or has_prefix(value, COOLDOWN_PREFIX) then
    return PROTECTIVE_COOLDOWN
  end
  return value
end
