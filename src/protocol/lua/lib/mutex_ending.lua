-- Whether `owner` was the last to acquire the lock and has not released it. Its lease may have
-- expired.
local function is_last_holder(record, owner)
  return field(redis.call('HGET', record, 'holder'), 'owner') == owner
end

-- Records how a critical section ended. `crash` is optional.
local function record_ending(record, crash, cooldown_ms)
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder', 'crashed')
  if crash then
    redis.call('HSET', record, 'crashed', crash)
    redis.call('PEXPIRE', record, cooldown_ms + CRASH_RETENTION_MS)
    return
  end
  redis.call('PEXPIRE', record, cooldown_ms + CLEAN_RETENTION_MS)
end

-- Forgets a holder that never used the lock, so that even an expired lease is not a crash.
local function forget_holder(record)
  redis.call('HDEL', record, 'holder')
  if not redis.call('HGET', record, 'crashed') then
    redis.call('PEXPIRE', record, CLEAN_RETENTION_MS)
  end
end
