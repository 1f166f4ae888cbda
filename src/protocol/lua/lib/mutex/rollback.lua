-- Dequeues `owner`, and hands off a lock that was granted to it or reserved for it. Preserves
-- `crashed` for the next holder. Returns 'held' if there was such a lock, otherwise 'not_held'.
local function roll_back(lock, record, waiters, queue_key, wake, owner)
  local queue = open_queue(waiters, queue_key, wake)
  local was_queued = redis.call('ZSCORE', queue_key, owner)
  queue.remove(owner)
  local was_last = is_last_holder(record, owner)
  if was_last then
    forget_holder(record, CLEAN_RETENTION_MS)
  end

  local value = redis.call('GET', lock)
  local ends_protection = was_last and value == PROTECTIVE_COOLDOWN
  if value == owner or value == RESERVED_PREFIX .. owner or ends_protection then
    redis.call('DEL', wake)
    if not hand_off(lock, waiters, queue_key, wake) then
      redis.call('DEL', lock)
    end
    return 'held'
  end
  local is_reserved = value and has_prefix(value, RESERVED_PREFIX)
  -- Nothing announces the end of a cooldown, a foreign lock or a lease, and only the head polls for
  -- it. The new head must therefore learn of its place, unless its next poll comes soon enough.
  if was_queued and value and not is_reserved
    and (not is_last_holder(record, value) or redis.call('PTTL', lock) < POLL_INTERVAL_MS) then
    queue.notify_head()
  end
  return 'not_held'
end
