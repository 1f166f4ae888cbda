-- Protects the holders of a counted lock that the server has forgotten. See lib/sighting.lua.
--
-- A sighting describes one holder, because its cost must not depend on their number. Its `share` is
-- the number of permits that the protective cooldown takes, followed by '!' if no other holder can
-- exist, except for its `company`. Only then may their releases end the cooldown.

-- Returns the token of a sighting, given the record's `fencing` and `renewed`. Any holder's renewal
-- raises it, so a lost one is noticed even if the sighting describes another holder.
local function progress(token, renewed)
  if token and renewed and tonumber(renewed) > tonumber(token) then
    return renewed
  end
  return token
end

-- Whether the sighting `seen` shows that the server has forgotten the lock. This must precede
-- `revoke_expired`, which removes the evidence.
local function has_forgotten(state, seen)
  if not seen then
    return false
  end
  local owner = field(seen.holder, 'owner') or ''
  local fields =
    redis.call('HMGET', state.keys.record, 'fencing', 'renewed', 'holder:' .. owner, 'ended')
  local token, holder, ended = progress(fields[1], fields[2]), fields[3], fields[4]
  if field(ended, owner) and string.sub(seen.share, -1) == '!' then
    -- The only holder has released its permits since.
    return false
  end
  if is_behind(token, seen) or find_gap(ended, seen.token) then
    return true
  end
  local expiry_ms = holder and tonumber(redis.call('ZSCORE', state.keys.leases, owner)) or 0
  return ends_early(holder, expiry_ms - state.now_ms, seen)
end

-- Adds the token of the sighting `seen` to a record that lacks it, so that the same sighting cannot
-- start another cooldown. Returns whether the record has lacked it.
local function restore_token(record, token, ended, seen)
  if is_behind(token, seen) then
    redis.call('HSET', record, 'fencing', seen.token)
    return true
  end
  local from = find_gap(ended, seen.token)
  if from then
    local gaps, endings = split_history(ended)
    gaps = string.gsub(gaps, '%f[%d]' .. from .. '%-', seen.token .. '-', 1)
    write_history(record, gaps, endings)
  end
  return from ~= nil
end

-- Keeps everybody out for as long as the holders of the sighting `seen` may trust their leases.
local function protect(state, seen)
  local leases, record = state.keys.leases, state.keys.record
  local owner = field(seen.holder, 'owner')
  local permits, is_alone = string.match(seen.share, '^(%d+)(!?)$')
  is_alone = is_alone == '!'
  local expiry_ms = state.now_ms + protection_ms(seen)
  local fields =
    redis.call('HMGET', record, 'fencing', 'renewed', 'blocked', 'holder:' .. owner, 'ended')
  local token, protection, holder = progress(fields[1], fields[2]), fields[3], fields[4]

  if restore_token(record, token, fields[5], seen) and not holder and takes_whole_limit(owner) then
    redis.call('HSET', record, 'crashed', 'cause=expired ' .. seen.holder)
  end
  local own_expiry_ms = holder and tonumber(redis.call('ZSCORE', leases, owner))
  if own_expiry_ms then
    -- A snapshot has brought back an earlier expiry, which would be noticed again with each poll.
    redis.call('ZADD', leases, math.max(expiry_ms, own_expiry_ms), owner)
    retain(state)
    if is_alone then
      return
    end
  elseif is_alone then
    -- If only the record was lost, the lease can no longer be renewed. The cooldown replaces it.
    remove_lease(state, owner)
  end

  -- Another waiter may have started a cooldown already, with an earlier sighting.
  local earlier = field(protection, 'lease')
  if earlier then
    expiry_ms = math.max(expiry_ms, tonumber(redis.call('ZSCORE', leases, earlier)) or 0)
    remove_lease(state, earlier)
  end
  local lease = permits .. '/' .. permits .. ':' .. string.rep('0', 32)
  add_lease(state, lease, expiry_ms)
  local entry = 'lease=' .. lease
  if is_alone then
    entry = entry .. ' owner=' .. owner .. (seen.company and ',' .. seen.company or '')
  end
  redis.call('HSET', record, 'blocked', entry)
  retain(state)
end
