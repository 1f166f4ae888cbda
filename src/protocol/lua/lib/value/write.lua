-- The two steps of writing a shared value. A script must take the first step for all of its values
-- before it takes the second for any, because Redis does not undo a script that stops halfway.

-- Returns what is at `key`, or nil unless that is what an update has read, which has `digest`. No
-- value has the empty digest. This reads at most one byte more than `max_length`.
--
-- From `expires_at_ms` on, a value that is gone has expired, and the update may go ahead. Before
-- then, or without that time, somebody has deleted it.
local function read_unchanged(key, digest, expires_at_ms, max_length)
  local old = redis.pcall('GETRANGE', key, '0', max_length)
  if type(old) == 'table' then
    -- Any other error must stop the script, as the repetition does.
    return not string.find(old.err, '^WRONGTYPE') and redis.call('GETRANGE', key, '0', '0') or nil
  elseif old ~= '' or redis.call('EXISTS', key) == 1 then
    return redis.sha1hex(old) == digest and old or nil
  end
  local time = expires_at_ms and redis.call('TIME')
  local has_expired = time and time[1] * 1000 + time[2] / 1000 >= expires_at_ms
  return (digest == '' or has_expired) and old or nil
end

-- Sets `key` to `middle`, between this many bytes of each end of the `old` value, with the options
-- of SET. Returns false instead if it would need the ends of a value that has expired.
local function write_edit(key, old, prefix_length, middle, suffix_length, option, argument)
  if prefix_length + suffix_length > #old then
    -- With XX, there is nothing to write.
    return argument == 'XX'
  elseif prefix_length + suffix_length > 0 then
    middle = string.sub(old, 1, prefix_length) .. middle .. string.sub(old, #old - suffix_length + 1)
  end
  if argument and argument ~= 'none' then
    redis.call('SET', key, middle, option, argument)
  else
    redis.call('SET', key, middle, option)
  end
  return true
end
