-- Returns the error reply 'QUARANTINE <seconds left>', or nil if the node may grant locks. A node
-- whose restarts cannot be detected gets the error reply 'NORUNID'.
--
-- A restarted or flushed node may have lost leases, so it grants nothing until they have expired.
-- The marker is an entry that begins with `since` (ms) and the `run_id` that was first seen then.
local function check_quarantine(marker, quarantine_ms, now_us)
  local MARKER_TTL_MS = 31622400000 -- one year
  local now_ms = math.floor(now_us / 1000)
  local info = redis.call('INFO', 'server')
  -- A plain search is much cheaper than trying the pattern at every position.
  local position = string.find(info, 'run_id:', 1, true)
  local run_id = string.match(info, '^run_id:(%x+)', position)
  if not run_id then
    return {err = 'NORUNID INFO has no run_id'}
  end

  local since_ms, seen = string.match(redis.call('GET', marker) or '', '^since=(%d+) run_id=(%x+)')
  if not since_ms or seen ~= run_id then
    since_ms = now_ms
    local entry = 'since=' .. format_integer(since_ms) .. ' run_id=' .. run_id
    redis.call('SET', marker, entry, 'PX', format_integer(MARKER_TTL_MS))
  elseif redis.call('PTTL', marker) < MARKER_TTL_MS / 2 then
    redis.call('PEXPIRE', marker, format_integer(MARKER_TTL_MS))
  end

  local left_ms = since_ms + quarantine_ms - now_ms
  if left_ms > 0 then
    return {err = 'QUARANTINE ' .. math.ceil(left_ms / 1000)}
  end
  return nil
end
