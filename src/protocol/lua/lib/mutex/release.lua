-- Releases an exclusive lock, and either starts its cooldown or hands it off to the first waiter.
-- `value` is the lock's current value, and `crash` is optional. Returns 'held' or 'not_held'.
local function release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
  if value == COOLDOWN_PREFIX .. owner then
    -- This is a retry.
    return 'held'
  end
  -- If the lease has expired, record the ending anyway unless somebody has acquired the lock since.
  local was_last = value == owner or is_last_holder(record, owner)
  if was_last then
    record_ending(record, crash)
    retain_record(record, crash, cooldown_ms, CLEAN_RETENTION_MS)
  end
  -- A forgotten holder ends its protective cooldown, but has lost its lock all the same.
  local ends_protection = was_last and value == PROTECTIVE_COOLDOWN
  if value ~= owner and not ends_protection then
    return 'not_held'
  end

  if cooldown_ms > 0 then
    local cooldown = ends_protection and PROTECTIVE_COOLDOWN or COOLDOWN_PREFIX .. owner
    redis.call('SET', lock, cooldown, 'PX', format_integer(cooldown_ms))
    open_queue(waiters, queue_key, wake).notify_head()
  elseif not hand_off(lock, waiters, queue_key, wake) then
    redis.call('DEL', lock)
  end
  return ends_protection and 'not_held' or 'held'
end
