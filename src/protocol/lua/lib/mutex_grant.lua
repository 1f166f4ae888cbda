-- Stores `owner` as the holder, and returns its fencing token. `value` is the lock's current value.
local function grant(lock, record, value, owner, ttl_ms, identity, last_token, now_us)
  -- The distance between fencing tokens. Each local handoff takes one of the tokens in between.
  local TOKEN_GAP = 32

  if value == owner then
    -- A repeated call may arrive late, and must not shorten a lease that has been extended.
    ttl_ms = math.max(ttl_ms, redis.call('PTTL', lock))
  end
  if value then
    -- Redis allows this write when out of memory, and then the ones that follow.
    redis.call('PEXPIRE', lock, ttl_ms)
  end
  redis.call('SET', lock, owner, 'PX', ttl_ms)

  -- Deriving tokens from the clock keeps them increasing across data loss and failover.
  local token = math.max(now_us, (tonumber(last_token) or 0) + TOKEN_GAP)
  redis.call('HSET', record, 'fencing', token, 'holder', 'owner=' .. owner .. ' ' .. identity)
  redis.call('PEXPIRE', record, ttl_ms + CRASH_RETENTION_MS)
  return token
end

-- Tells the head of the queue what it must know about a lease that has just been granted.
local function alert_head(queue, ttl_ms, now_us)
  -- How long a BLPOP can delay a claim. Nothing would end it if the lease expired meanwhile.
  local MAX_BLOCK_MS = 1100

  if ttl_ms < POLL_INTERVAL_MS then
    -- The lease could expire before the head of the queue polls again.
    queue.notify_head()
  elseif ttl_ms > MAX_BLOCK_MS then
    queue.announce_next(now_us / 1000)
  end
end
