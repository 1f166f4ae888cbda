-- Asks for this node's vote. A refusal enqueues the caller if it has a `contact`, and a grant
-- dequeues it.
--
-- Replies with one of:
--   {'granted', fencing token, last crash or nil, last clean release or nil}
--   {'busy', ms left, place in the queue, the lock's value, holder or nil, position or nil}
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local quarantine_marker = KEYS[6]
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])
local identity = ARGV[3]
local contact = optional(ARGV[4])
local quarantine_ms = tonumber(ARGV[5])
local attempt = tonumber(ARGV[6])
local ticket_us = tonumber(ARGV[7]) -- omitted until the first attempt has failed

-- With a coarse clock, the nodes usually issue the same token. The quarantine keeps tokens
-- increasing after data loss all the same.
local TOKEN_STEP_US = 10000

local refusal = check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end

local last_token, holder, crash, released = read_record(record)
local value, vote = redis.call('GET', lock), owner .. '#' .. ARGV[6]
local stored_attempt = attempt_of(value, owner)
if stored_attempt and stored_attempt > attempt then
  return {'busy', redis.call('PTTL', lock), 'unqueued', value, holder}
end

local is_available = is_unclaimed(value) or (stored_attempt ~= nil and stored_attempt < attempt)
if is_available and holder then
  if had_last_vote(record, owner) then
    -- The yield of an earlier attempt has not arrived.
    forget_holder(record, REDLOCK_RETENTION_MS)
  else
    crash = record_expiry(record, holder)
  end
  holder = false
end

local queue = redis.call('EXISTS', queue_key) == 1 and open_queue(waiters, queue_key, wake)
local place, position_us = 'unqueued', false
if value ~= vote and (queue or not is_available) then
  if contact then
    place, position_us = enqueue_at(record, waiters, queue_key, owner, identity, contact, ticket_us)
  end
  local first = is_available and queue.first()
  if not is_available or (first and first ~= owner) then
    if is_available then
      reserve(lock, queue, value, owner)
    end
    local left_ms = redis.call('PTTL', lock)
    if left_ms == -1 then
      return {err = 'WRONGTYPE the key has no expiry'}
    end
    return {'busy', left_ms, place, redis.call('GET', lock), holder, position_us}
  end
end

local token_us = clock_us() - clock_us() % TOKEN_STEP_US
local token = grant(lock, record, value, vote, ttl_ms, identity, last_token, token_us)
if ticket_us then
  redis.call('HSET', record, 'ticket', ARGV[7])
end
if queue then
  leave_queue(queue, wake, owner)
  alert_head(waiters, queue_key, wake, ttl_ms)
end
return {'granted', token, crash, released}
