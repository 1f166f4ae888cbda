-- Protects the holder of an exclusive lock that the server has forgotten. See lib/sighting.lua.
--
-- During the cooldown, the record names the forgotten holder. Its release can therefore end it,
-- and without one, the next acquire reports a crash as it does for any expired lease.

-- Starts a protective cooldown if the sighting `seen` shows that the server has forgotten the lock.
-- Takes the lock's current value, and returns its new one.
local function protect_if_forgotten(lock, record, value, seen)
  if not seen then
    return value
  end
  local token, holder = read_record(record)
  local is_gone = not value and token == seen.token and ends_early(holder, 0, seen)
  if not is_gone and not is_behind(token, seen) then
    return value
  end

  -- A snapshot can bring back the lease, reservation or cooldown of an earlier holder, which the
  -- cooldown replaces. Any other value is not ours to overwrite. The waiter keeps its sighting, and
  -- protects the holder once that value has gone.
  local has_survived = value == field(seen.holder, 'owner')
  local is_outdated = not value or value == field(holder, 'owner')
    or has_prefix(value, RESERVED_PREFIX) or has_prefix(value, COOLDOWN_PREFIX)
  if not has_survived and not is_outdated then
    return value
  end

  local cooldown_ms = math.max(protection_ms(seen), redis.call('PTTL', lock))
  redis.call('HSET', record, 'fencing', seen.token, 'holder', seen.holder)
  redis.call('PEXPIRE', record, format_integer(cooldown_ms + CRASH_RETENTION_MS))
  if has_survived then
    -- Only the record was lost.
    return value
  end
  redis.call('SET', lock, PROTECTIVE_COOLDOWN, 'PX', format_integer(cooldown_ms))
  return PROTECTIVE_COOLDOWN
end

-- Returns the sighting of `owner`, which will hold the lock before the caller polls again. Its TTL
-- is unknown, and most likely the caller's `ttl_ms`.
local function sight_successor(record, owner, token, ttl_ms)
  local successor = 'owner=' .. owner .. ' term=' .. ttl_ms .. ' token=' .. token
  -- Until it claims the lock, nothing prolongs the record.
  local retention_ms = math.min(redis.call('PTTL', record), tonumber(CLEAN_RETENTION_MS))
  return encode_sighting(token, 0, format_integer(math.max(retention_ms, 0)), '-', successor)
end

-- Returns the sighting for a `caller` that `value` has refused, or false. `token` and `holder` are
-- those of the record, `seen` is the caller's previous sighting, and `ttl_ms` its own TTL.
local function sight(record, queue_key, caller, value, left_ms, token, holder, seen, ttl_ms)
  if not token then
    return seen and seen.text or false
  end
  if value == field(holder, 'owner') then
    if seen and seen.token == token and ends_early(holder, left_ms, seen) then
      -- A snapshot has brought back an earlier expiry, but the holder trusts the later one.
      left_ms = seen.left_ms
    end
    return encode_sighting(token, math.max(left_ms, 0), CLEAN_RETENTION_MS, '-', holder)
  end
  if has_prefix(value, RESERVED_PREFIX) then
    return sight_successor(record, string.sub(value, #RESERVED_PREFIX + 1), token, ttl_ms)
  end
  if value ~= PROTECTIVE_COOLDOWN and has_prefix(value, COOLDOWN_PREFIX) then
    -- The holder has finished.
    local head = imminent_head(queue_key, caller, left_ms)
    return head and sight_successor(record, head, token, ttl_ms) or false
  end
  return seen and seen.text or false
end
