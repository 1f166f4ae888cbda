-- Continues acquire.lua in every case that its fast path does not handle.
local contact = optional(ARGV[4])
local attempt = tonumber(ARGV[6])

local last_token, holder, crash, released = read_record(record)
local queue = has_queue and open_queue(waiters, queue_key, wake)
local place, queued_us = 'unqueued', false

local function join_queue()
  if contact then
    place, queued_us = enqueue_at(record, waiters, queue_key, owner, identity, contact, ticket_us)
  end
end

local function refuse(occupant)
  local left_ms = redis.call('PTTL', lock)
  if left_ms == -1 then
    return {err = 'WRONGTYPE the key has no expiry'}
  end
  return {'busy', left_ms, place, occupant, holder, queued_us}
end

local stored_attempt = attempt_of(value, owner)
if stored_attempt and stored_attempt > attempt then
  -- This request was delayed.
  return refuse(value)
end
if not stored_attempt and not is_unclaimed(value) then
  join_queue()
  return refuse(value)
end

-- The vote is available, unless this is a duplicate of the request that won it.
if holder and value ~= vote then
  if had_last_vote(record, owner) then
    -- The yield of an earlier attempt has not arrived.
    forget_holder(record, REDLOCK_RETENTION_MS)
  else
    crash = record_expiry(record, holder)
  end
  holder = false
end
if queue and value ~= vote then
  join_queue()
  local first = queue.first()
  if first and first ~= owner then
    reserve(lock, queue, value, owner)
    return refuse(RESERVED_PREFIX .. first)
  end
end

local token = grant(lock, record, value, vote, ttl_ms, identity, last_token, token_us)
if ticket_us then
  redis.call('HSET', record, 'ticket', ARGV[7])
end
if queue then
  leave_queue(queue, wake, owner)
  alert_head(waiters, queue_key, wake, ttl_ms)
end
return {'granted', token, crash, released}
