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
