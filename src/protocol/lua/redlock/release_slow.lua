-- Continues release.lua in every case that its fast path does not handle.
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

if value == COOLDOWN_PREFIX .. owner then
  -- This is a retry.
  return 'held'
end

local has_vote = attempt_of(value, owner) ~= nil
-- If the vote has expired, record the ending anyway unless somebody has had a vote since.
if has_vote or had_last_vote(record, owner) then
  record_ending(record, crash)
  if not crash then
    -- A node that misses this release will report a crash, which this entry refutes.
    record_latest(record, 'released', owner, token)
  end
  retain_record(record, crash, cooldown_ms, REDLOCK_RETENTION_MS)
end

local queue = open_queue(waiters, queue_key, wake)
if not has_vote then
  leave_queue(queue, wake, owner)
end
if has_vote and cooldown_ms > 0 then
  redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', format_integer(cooldown_ms))
  queue.notify_head()
elseif has_vote or is_unclaimed(value) then
  reserve(lock, queue, value)
end
return has_vote and 'held' or 'not_held'
