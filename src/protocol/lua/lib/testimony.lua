-- A *testimony* is a holder's sighting of itself, which it sends with each renewal and release. See
-- lib/sighting.lua, and testimony.rs for its fields.

-- Whether the server has started within the last `age_ms`. It cannot tell if INFO is denied.
local function has_started_within(age_ms)
  local info = redis.pcall('INFO', 'server')
  local uptime_s = type(info) == 'string' and string.match(info, 'uptime_in_seconds:(%d+)')
  -- The uptime is rounded to seconds.
  return uptime_s and (uptime_s + 1) * 1000 < age_ms
end

-- Returns the fields that a sighting has too, and `confirmed_ms`, or nil if there is no testimony.
local function decode_testimony(text)
  local token, confirmed_ms, left_ms, holder = string.match(text or '', '^(%d+) (%d+) (%d+) ?(.*)$')
  if not token then
    return nil
  end
  local age_ms = math.max(math.ceil(clock_us() / 1000) - confirmed_ms, 0)
  return {
    token = token,
    confirmed_ms = tonumber(confirmed_ms),
    age_ms = age_ms,
    left_ms = left_ms - age_ms,
    holder = holder,
  }
end

-- Whether a record that has no token, or that `is_newer` than the testimony, may simply have
-- expired, so that its absence proves nothing:
--
-- 1. The holder's lease expires or is force-unlocked, and the holder does not notice.
-- 2. Another one acquires the lock, and releases it cleanly.
-- 3. The record expires after CLEAN_RETENTION_MS.
--
-- Every holder with a long TTL renews rarely enough for that. If the server has restarted
-- meanwhile, that is by far the likelier cause.
local function may_have_expired(record, testimony, is_newer)
  local RETENTION_MARGIN_MS = 1000
  return testimony.age_ms > CLEAN_RETENTION_MS - RETENTION_MARGIN_MS
    and (is_newer or not redis.call('HGET', record, 'fencing'))
    and not has_started_within(testimony.age_ms)
end
