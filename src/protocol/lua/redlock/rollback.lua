-- Removes the vote of any attempt by `owner`, and leaves the queue. Preserves `crashed` for the
-- next holder. Replies with 'held' if there was such a vote, and otherwise with 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]

local queue = open_queue(waiters, queue_key, wake)
local was_queued = redis.call('ZSCORE', queue_key, owner)
leave_queue(queue, owner)
if had_last_vote(record, owner) then
  forget_holder(record, REDLOCK_RETENTION_MS)
end

local value = redis.call('GET', lock)
local has_vote = attempt_of(value, owner) ~= nil
if has_vote or is_unclaimed(value) then
  reserve(lock, queue, value)
elseif was_queued
  and (not is_last_holder(record, value) or redis.call('PTTL', lock) < POLL_INTERVAL_MS) then
  -- Nothing announces an expiry, so the new head must poll for it.
  queue.notify_head()
end
return has_vote and 'held' or 'not_held'
