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
  -- Without its `term`, no sighting concludes that the lease has ended early. A cooldown that an
  -- operator deletes therefore does not come back.
  local entry = has_survived and seen.holder or string.gsub(seen.holder, ' term=%d+', '')
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder')
  redis.call('HSET', record, 'fencing', seen.token, 'holder', entry)
  redis.call('PEXPIRE', record, format_integer(cooldown_ms + CRASH_RETENTION_MS))
  if has_survived then
    -- Only the record was lost.
    return value
  end
  redis.call('SET', lock, PROTECTIVE_COOLDOWN, 'PX', format_integer(cooldown_ms))
  return PROTECTIVE_COOLDOWN
end
