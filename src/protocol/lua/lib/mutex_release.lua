-- Releases an exclusive lock, and either starts its cooldown or hands it off to the first waiter.
-- Takes the arguments of `record_ending`. Returns 'held' or 'not_held'.
local function release(lock, record, waiters, queue_key, wake, owner, crash, cooldown_ms)
  local value = redis.call('GET', lock)
  if value ~= owner then
    if value == COOLDOWN_PREFIX .. owner then
      -- This is a retry.
      return 'held'
    end
    -- The lease has expired. Record the ending anyway if nobody has acquired the lock since.
    if is_last_holder(record, owner) then
      record_ending(record, crash, cooldown_ms)
    end
    return 'not_held'
  end

  record_ending(record, crash, cooldown_ms)
  if cooldown_ms > 0 then
    redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', cooldown_ms)
    open_queue(waiters, queue_key, wake).notify_head()
  elseif not hand_off(lock, waiters, queue_key, wake) then
    redis.call('DEL', lock)
  end
  return 'held'
end
