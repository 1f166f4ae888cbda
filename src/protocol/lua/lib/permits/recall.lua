-- What the release of a holder that the server has forgotten leaves behind.
--
-- A mutex only needs its token back. That would not do here, because the token of a sighting also
-- stands for the other holders, and for their renewals. The record names the holder instead.

-- Adds `owner` to the entry `ended`, so that no sighting of it alone starts a protective cooldown.
local function note_ending(state, owner)
  local ended = redis.call('HGET', state.keys.record, 'ended')
  if not field(ended, owner) then
    local gaps, endings = split_history(ended)
    write_history(state.keys.record, gaps, owner .. '=1 ' .. endings)
  end
end

-- Notes the ending of `owner` if the record lacks its grant or its last renewal. Returns whether it
-- lacks the grant, so that the release has to record the crash and start the cooldown after all.
--
-- A repeated release finds its own ending or a later token, and so changes nothing.
local function recall_holder(state, owner, crash, testimony)
  local record = state.keys.record
  local fields = redis.call('HMGET', record, 'fencing', 'renewed', 'ended')
  local token = tonumber(fields[1]) or 0
  local lacks_grant = token < tonumber(testimony.token)
  local lacks_renewal = math.max(token, tonumber(fields[2]) or 0) < testimony.confirmed_ms * 1000
  -- Later holders hide both, and then the ending is all that is left to record.
  local latest = math.max(tonumber(testimony.token), testimony.confirmed_ms * 1000)
  local is_hidden = find_gap(fields[3], latest)
  if not (lacks_grant or lacks_renewal or is_hidden) or field(fields[3], owner) then
    return false
  end
  if may_have_expired(record, testimony) then
    -- A note alone is harmless, unlike a former holder's crash or cooldown. But it would keep a
    -- waiter from reporting the crash.
    if not (crash and takes_whole_limit(owner)) then
      note_ending(state, owner)
    end
    return false
  end

  note_ending(state, owner)
  if lacks_grant and takes_whole_limit(owner) then
    -- Every earlier holder had ended, so one that a snapshot has brought back has not crashed.
    revoke_expired(state)
    redis.call('HSET', record, 'fencing', testimony.token)
  end
  return lacks_grant
end
