-- Continues acquire.lua in every case that its fast path does not handle. Both files are parts of
-- one script, so this one uses these variables of acquire.lua:
--
-- lock, record, waiters, queue_key, wake  the keys
-- owner, ttl_ms, identity, ticket_us      the arguments
-- vote                                    what this attempt stores in the lock: 'OWNER#ATTEMPT'
-- value                                   what the lock contains now, or false
-- has_queue                               whether the queue existed before this call
-- token_us                                the lowest fencing token that the clock allows
--
-- The lock's value decides what happens:
--
-- a later attempt by the caller           refuse, and leave the lock and the queue alone
-- another owner's vote, or a cooldown     refuse, and enqueue the caller
-- this attempt's vote                     grant it again
-- an earlier attempt by the caller,       grant the vote, unless another waiter is first in the
--   a reservation, or nothing             queue, in which case reserve it for that one
local contact = optional(ARGV[4])
local attempt = tonumber(ARGV[6])

local last_token, holder, crash, released = read_record(record)
local queue = has_queue and open_queue(waiters, queue_key, wake)

-- The caller's place and position in the queue. `join_queue` sets them, and `refuse` reports them.
local place = 'unqueued'
local queued_us = false

local function join_queue()
  if contact then
    place, queued_us = enqueue_at(record, waiters, queue_key, owner, identity, contact, ticket_us)
  end
end

local function refuse(occupant)
  local left_ms = redis.call('PTTL', lock)
  return {'busy', left_ms, place, occupant, holder, queued_us}
end

local stored_attempt = attempt_of(value, owner)
if stored_attempt and stored_attempt > attempt then
  -- This request was delayed. The caller has made another attempt since, which may have won the
  -- lock. Its renewals match the attempt number, so replacing the vote would take it away.
  return refuse(value)
end
if not stored_attempt and not is_unclaimed(value) then
  join_queue()
  return refuse(value)
end

-- From here on, the vote is available, unless this is a duplicate of the request that won it. A
-- `holder` in the record is therefore one whose vote is gone, or is about to be replaced.
if holder and value ~= vote then
  if had_last_vote(record, owner) then
    -- The yield of an earlier attempt has not arrived. That attempt failed, so it is no crash.
    forget_holder(record, REDLOCK_RETENTION_MS)
  else
    crash = record_expiry(record, holder)
  end
  holder = false
end
if queue and value ~= vote then
  -- Join before looking, because the caller's ticket may put it ahead of the current head.
  join_queue()
  local first = queue.first()
  if first and first ~= owner then
    reserve(lock, queue, value, owner)
    return refuse(RESERVED_PREFIX .. first)
  end
end

local token = grant(lock, record, value, vote, ttl_ms, identity, last_token, token_us)
if ticket_us then
  -- The caller is about to leave the queue, but `enqueue_at` must still put newcomers behind it.
  redis.call('HSET', record, 'ticket', ARGV[7])
end
if queue then
  leave_queue(queue, owner)
  alert_head(waiters, queue_key, wake, ttl_ms)
end
return {'granted', token, crash, released}
