-- Releases the vote of any attempt by `owner`, and leaves the queue. Either starts the cooldown or
-- reserves the lock for the first waiter. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0
local token = ARGV[4]

local value = redis.call('GET', lock)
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
    redis.call('HSET', record, 'released', 'token=' .. token .. ' owner=' .. owner)
  end
  retain_record(record, crash, cooldown_ms, REDLOCK_RETENTION_MS)
end

local queue = open_queue(waiters, queue_key, wake)
if not has_vote then
  leave_queue(queue, wake, owner)
end
if has_vote and cooldown_ms > 0 then
  redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', cooldown_ms)
  queue.notify_head()
elseif has_vote or is_unclaimed(value) then
  reserve(lock, queue, value)
end
return has_vote and 'held' or 'not_held'
