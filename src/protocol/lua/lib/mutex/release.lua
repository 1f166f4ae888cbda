-- Releases an exclusive lock, and either starts its cooldown or hands it off to the first waiter.
-- `value` is the lock's current value, and `crash` is optional. Returns 'held' or 'not_held'.
local function release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
  if value == COOLDOWN_PREFIX .. owner then
    -- This is a retry.
    return 'held'
  end
  -- If the lease has expired, record the ending anyway unless somebody has acquired the lock since.
  if value == owner or is_last_holder(record, owner) then
    record_ending(record, crash)
    retain_record(record, crash, cooldown_ms, CLEAN_RETENTION_MS)
  end
  if value ~= owner then
    return 'not_held'
  end

  if cooldown_ms > 0 then
    redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', format_integer(cooldown_ms))
    open_queue(waiters, queue_key, wake).notify_head()
  elseif not hand_off(lock, waiters, queue_key, wake) then
    redis.call('DEL', lock)
  end
  return 'held'
end
