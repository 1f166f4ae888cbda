-- Removes many leases at once.

local function sum_of_permits(owners)
  local sum = 0
  for _, owner in ipairs(owners) do
    sum = sum + permit_count(owner)
  end
  return sum
end

-- Returns the record's entry for each of `owners`, or false for one that is not a holder.
local function holders_of(state, owners)
  local names = {}
  for i, owner in ipairs(owners) do
    names[i] = 'holder:' .. owner
  end
  return #names > 0 and call_with('HMGET', state.keys.record, names) or {}
end

-- Does what `revoke` does for up to a step of `owners`, each of which must have a lease.
local function revoke_all(state, owners)
  if #owners == 0 then
    return
  end
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  call_with('ZREM', state.keys.leases, owners)
  return_permits(state, sum_of_permits(owners))
  local names = {}
  for i, holder in ipairs(holders_of(state, owners)) do
    if holder then
      names[#names + 1] = 'holder:' .. owners[i]
      record_loss(state, owners[i], holder)
    end
  end
  if #names > 0 then
    call_with('HDEL', state.keys.record, names)
  end
end

-- Returns the owner IDs of up to a step of expired leases.
local function find_expired(state)
  return redis.call('ZRANGEBYSCORE', state.keys.leases, MIN_EXPIRY_SCORE, state.now_ms,
    'LIMIT', '0', format_integer(STEP))
end

-- Revokes a step of expired leases, and sets `has_work_left` if there may be more. Returns the
-- number of holders that were left without the key of their leases.
--
-- An acquire does this once it has checked its caller's sighting. If every renewal or rollback
-- did, it could remove a forgotten holder from the record, and with it the evidence. Until then,
-- expired leases still count as used, which at worst leaves a handoff to the next poll.
local function revoke_expired(state)
  if redis.call('EXISTS', state.keys.leases) == 1 then
    local expired = find_expired(state)
    revoke_all(state, expired)
    has_work_left = has_work_left or #expired == STEP
    return 0
  end
  -- Holders remain in the record if their leases were evicted or deleted.
  local orphans = 0
  local fields = redis.call('HGETALL', state.keys.record)
  for i = 1, #fields, 2 do
    local owner = string.match(fields[i], '^holder:(%d+/%d+:.*)$')
    if owner then
      revoke(state, owner)
      orphans = orphans + 1
    end
  end
  return orphans
end
