-- Continues acquire.lua in every case that its fast path does not handle.
local contact = optional(ARGV[4])
local attempt = tonumber(ARGV[6])
ttl_ms = tonumber(ttl_ms)

local last_token, holder, crash, released = read_record(record)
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

local queue = has_queue and open_queue(waiters, queue_key, wake)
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

local token = grant(lock, record, value, vote, ttl_ms, identity, last_token, token_us)
if ticket_us then
  redis.call('HSET', record, 'ticket', ARGV[7])
end
if queue then
  leave_queue(queue, wake, owner)
  alert_head(waiters, queue_key, wake, ttl_ms)
end
return {'granted', token, crash, released}
