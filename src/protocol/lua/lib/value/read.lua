-- Appends the shared value at `key`, if there is such a key, to the `reply` of a grant. It adds the
-- value's PTTL, the value itself unless that is longer than `max_length`, and the time if it expires.
local function with_value(reply, key, max_length)
  if not key or reply[1] ~= 'granted' then
    return reply
  end
  -- An error must not hide the grant. The client then reads the value again, and reports it.
  local excess = redis.pcall('GETRANGE', key, max_length, max_length)
  local left_ms = redis.pcall('PTTL', key)
  if type(excess) ~= 'string' or type(left_ms) ~= 'number' then
    return reply
  end
  local time = left_ms >= 0 and redis.call('TIME')
  local data = excess == '' and redis.call('GETRANGE', key, '0', max_length)
  local now_ms = time and time[1] * 1000 + math.floor(time[2] / 1000) or nil
  return {'granted', reply[2], reply[3] or false, false, left_ms, data, now_ms}
end
