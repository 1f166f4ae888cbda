-- The steps of the clock that tokens derive from. A coarse clock makes Redlock's nodes usually
-- issue the same token. It needs a quarantine, which keeps tokens increasing after data loss.
local EXACT_CLOCK_US, COARSE_CLOCK_US = 1, 10000

-- Acquires an exclusive lock, or joins its queue if there is a `contact`. `step_us` is one of the
-- clocks above. Returns the reply of mutex/acquire.lua.
local function acquire(
  lock, record, waiters, queue_key, wake, owner, ttl_ms, identity, contact, step_us
)
  -- The distance between fencing tokens. Each local handoff takes one of the tokens in between.
  local TOKEN_GAP = 32
  -- How long a BLPOP can delay a claim. Nothing would end it if the lease expired meanwhile.
  local MAX_BLOCK_MS = 1100

  local last_token, holder, crash, released = read_record(record)
  -- Always call GET: a user whose ACL denies it could neither renew nor release the lock.
  local value = redis.call('GET', lock)
  if not value then
    if holder then
      crash = record_expiry(record, holder)
      holder = false
    end
    -- The first waiter may be the caller.
    value = hand_off(lock, waiters, queue_key, wake)
  end

  if value and value ~= owner and value ~= RESERVED_PREFIX .. owner then
    local left_ms = redis.call('PTTL', lock)
    if left_ms == -1 then
      return {err = 'WRONGTYPE the key has no expiry'}
    end
    return {'busy', left_ms, enqueue(waiters, queue_key, owner, identity, contact), value, holder}
  end

  -- The lock is free, reserved for the caller, or already granted to it by an earlier call.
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
  local now_us = clock_us()
  local token = math.max(now_us - now_us % step_us, (tonumber(last_token) or 0) + TOKEN_GAP)
  redis.call('HSET', record, 'fencing', token, 'holder', 'owner=' .. owner .. ' ' .. identity)
  redis.call('PEXPIRE', record, ttl_ms + CRASH_RETENTION_MS)

  if value then
    -- The caller may not have consumed its wakeup.
    redis.call('DEL', wake)
    local queue = open_queue(waiters, queue_key, wake)
    if ttl_ms < POLL_INTERVAL_MS then
      -- The lease could expire before the head of the queue polls again.
      queue.notify_head()
    elseif ttl_ms > MAX_BLOCK_MS then
      queue.announce_next(now_us / 1000)
    end
  end
  if crash or released then
    return {'granted', token, crash, released}
  end
  return {'granted', token}
end
