-- Whether `owner` was the last to acquire the lock and has not released it. Its lease may have
-- expired.
local function is_last_holder(record, owner)
  return field(redis.call('HGET', record, 'holder'), 'owner') == owner
end

-- Records how a critical section ended. `crash` is optional, and so is `token`, which only Redlock
-- records.
local function record_ending(record, owner, crash, cooldown_ms, token)
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder', 'crashed')
  if crash then
    redis.call('HSET', record, 'crashed', crash)
    redis.call('PEXPIRE', record, cooldown_ms + CRASH_RETENTION_MS)
    return
  end
  if token then
    redis.call('HSET', record, 'released', 'token=' .. token .. ' owner=' .. owner)
  end
  redis.call('PEXPIRE', record, cooldown_ms + CLEAN_RETENTION_MS)
end
