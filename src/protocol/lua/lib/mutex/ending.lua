-- Whether `owner` was the last to acquire the lock and has not released it. Its lease may have
-- expired.
local function is_last_holder(record, owner)
  return field(redis.call('HGET', record, 'holder'), 'owner') == owner
end

-- Records how a critical section ended. `crash` is optional. `retain_record` must follow.
local function record_ending(record, crash)
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder', 'crashed')
  if crash then
    redis.call('HSET', record, 'crashed', crash)
  end
end

-- Sets the expiry of a record that has no holder. `crash` is the one that it stores, if any, and
-- the lock becomes available after `cooldown_ms`.
local function retain_record(record, crash, cooldown_ms, clean_retention_ms)
  local token = redis.call('HGET', record, 'fencing')
  if not crash and cooldown_ms == 0 and (tonumber(token) or 0) <= clock_us() then
    -- The usual case needs no arithmetic, and no formatting.
    redis.call('PEXPIRE', record, clean_retention_ms)
    return
  end
  local end_ms = clock_us() / 1000 + cooldown_ms
  local retention_ms = crash and CRASH_RETENTION_MS or clean_retention_ms
  redis.call('PEXPIREAT', record, retained_until_ms(end_ms, token, retention_ms))
end

-- Forgets a holder that never used the lock, so that even an expired lease is not a crash.
local function forget_holder(record, clean_retention_ms)
  redis.call('HDEL', record, 'holder')
  local crash = redis.call('HGET', record, 'crashed')
  retain_record(record, crash, 0, clean_retention_ms)
end
