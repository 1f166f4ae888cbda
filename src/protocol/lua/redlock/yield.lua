-- Gives back the vote of an attempt that has missed its quorum. The caller stays in the queue, at
-- its ticket, if it has a `contact`. Replies with 'ok'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local identity = ARGV[3]
local contact = optional(ARGV[4])
local attempt = tonumber(ARGV[6])
local ticket_us = tonumber(ARGV[7])

local value = redis.call('GET', lock)
local stored_attempt = attempt_of(value, owner)
-- This request may be delayed until the caller's next attempt has won the lock. Giving back that
-- attempt's vote could leave the holder without a majority while it still trusts its lease.
if stored_attempt and stored_attempt > attempt then
  return 'ok'
end

if stored_attempt then
  forget_holder(record, REDLOCK_RETENTION_MS)
end
if contact then
  enqueue_at(record, waiters, queue_key, owner, identity, contact, ticket_us)
end
if stored_attempt or is_unclaimed(value) then
  reserve(lock, open_queue(waiters, queue_key, wake), value, owner)
end
return 'ok'
