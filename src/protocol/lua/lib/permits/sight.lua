-- Returns the sighting for a caller that has been refused, or false. `seen` is its previous one.
local function sight(state, caller, place, seen, ttl_ms)
  -- A holder renews its lease, so it is among the last to expire, unless many cooldowns are longer
  -- than its TTL. Such a lock is a rate limit, whose cooldowns a server can forget anyway.
  local MAX_SEARCHED = 8
  local leases, record = state.keys.leases, state.keys.record
  local last = redis.call('ZRANGE', leases, '-' .. MAX_SEARCHED, '-1', 'WITHSCORES')
  local fields = redis.call('HMGET', record, 'fencing', 'renewed', 'limit', 'blocked', 'reserved')
  local token = progress(fields[1], fields[2])
  local limit, protection, reserved = fields[3], fields[4], fields[5]
  if not token then
    return false
  end
  if is_protected(state, protection) then
    return seen and seen.text or false
  end

  local function describe(owner, holder, expiry_ms)
    -- Nobody can join the only holder before the head of the queue does.
    local is_only_lease = #last == 4 -- the other member is `used`
    local is_alone = takes_whole_limit(owner) or (is_only_lease and place == 'head')
    local permits = math.max(tonumber(limit) or 0, permit_limit(owner), permit_limit(caller))
    local share = format_integer(permits) .. (is_alone and '!' or '')
    local left_ms = math.max(math.floor(expiry_ms - state.now_ms), 0)
    return encode_sighting(token, left_ms, CLEAN_RETENTION_MS, share, holder)
  end

  -- Describes a waiter that will hold its permits before the caller polls again. Its TTL is
  -- unknown, and most likely the caller's.
  local function describe_successor(owner)
    local holder = 'token=' .. token .. ' owner=' .. owner .. ' term=' .. format_integer(ttl_ms)
    return describe(owner, holder, state.now_ms)
  end

  local reserved_owner, reserved_ms = string.match(reserved or '', '^(%S+) (%d+)$')
  -- A holder comes first even if a reservation outlasts it, because only a holder's sighting shows
  -- that a lease has ended early.
  local successor
  for i = #last - 1, 1, -2 do
    local owner, expiry_ms = last[i], tonumber(last[i + 1])
    local holder = redis.call('HGET', record, 'holder:' .. owner)
    if holder then
      return describe(owner, holder, expiry_ms)
    elseif owner == reserved_owner and expiry_ms == tonumber(reserved_ms) then
      successor = owner
    end
  end
  successor = successor or imminent_head(state.keys.queue, caller, ms_until_next_expiry(state))
  return successor and describe_successor(successor) or false
end
