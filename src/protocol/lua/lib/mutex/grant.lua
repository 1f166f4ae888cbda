-- Stores `owner` as the holder, and returns its fencing token. `value` is the lock's current value,
-- and `ttl_ms` is a string.
local function grant(lock, record, value, owner, ttl_ms, identity, last_token, now_us)
  if value == owner then
    -- A copy of the call may arrive after the holder has extended its lease. The original TTL would
    -- then make the lock expire while the holder still trusts it.
    ttl_ms = format_integer(math.max(tonumber(ttl_ms), redis.call('PTTL', lock)))
  end
  if value then
    -- Redis allows this write when out of memory, and then the ones that follow.
    redis.call('PEXPIRE', lock, ttl_ms)
  end
  redis.call('SET', lock, owner, 'PX', ttl_ms)

  -- Deriving tokens from the clock keeps them increasing across data loss and failover.
  local token = math.max(now_us, (tonumber(last_token) or 0) + TOKEN_GAP)
  local holder = 'owner=' .. owner .. ' ' .. identity
  redis.call('HSET', record, 'fencing', format_integer(token), 'holder', holder)
  redis.call('PEXPIRE', record, format_integer(ttl_ms + CRASH_RETENTION_MS))
  return token
end

-- Tells the head of the queue what it must know about a lease that has just been granted.
local function alert_head(waiters, queue_key, wake, ttl_ms)
  ttl_ms = tonumber(ttl_ms)
  if ttl_ms < POLL_INTERVAL_MS then
    -- The lease could expire before the head of the queue polls again.
    open_queue(waiters, queue_key, wake).notify_head()
  elseif ttl_ms > MAX_BLOCK_MS then
    -- The head can send its claim before the lock is released. That only saves a round trip, so it
    -- is not worth a search for the first live waiter.
    local owner = redis.call('ZRANGE', queue_key, '0', '0')[1]
    if owner then
      invite(waiters, wake, owner)
    end
  end
end
