-- The FIFO wait queue, which consists of up to three keys:
--
-- queue_key  sorted set: owner IDs, scored by arrival time (Unix microseconds). Integers are
--            cheaper than fractions, which Redis parses again for every comparison.
-- waiters    hash: owner ID to an entry with `polled` (ms), `channel`, the identity, and `blocks`
--            if the waiter may send its claim in advance, behind a BLPOP
-- wake       list: at most one element, which ends that BLPOP. Only exclusive locks have it.
--            For permits and on Redlock, `blocks` is `own`, and each waiter has such a list.

-- Returns the operations on a queue. They are defined on demand, so that an uncontended lock does
-- not pay for them.
local function open_queue(waiters, queue_key, wake)
  local queue = {}

  -- How long a waiter has to claim a lock that was handed off to it.
  queue.RESERVATION_MS = '3000'

  -- Whether a waiter has polled recently.
  function queue.is_live(waiter)
    local WAITER_TIMEOUT_MS = 3000
    local polled_ms = tonumber(field(waiter, 'polled'))
    return polled_ms ~= nil and polled_ms + WAITER_TIMEOUT_MS > clock_us() / 1000
  end

  function queue.remove(owner)
    redis.call('ZREM', queue_key, owner)
    redis.call('HDEL', waiters, owner)
  end

  -- Returns the owner ID and the entry of the first live waiter, or nil. Prunes the dead waiters
  -- that it passes. Starts behind `after_score`, if any.
  function queue.first(after_score)
    while true do
      local owner
      if after_score then
        local min = '(' .. after_score
        owner = redis.call('ZRANGEBYSCORE', queue_key, min, '+inf', 'LIMIT', '0', '1')[1]
      else
        owner = redis.call('ZRANGE', queue_key, '0', '0')[1]
      end
      if not owner then
        return nil
      end
      local waiter = redis.call('HGET', waiters, owner)
      if queue.is_live(waiter) then
        return owner, waiter
      end
      queue.remove(owner)
    end
  end

  -- Returns the list that a waiter has to itself. `Keys::own_wake_key` must agree.
  function queue.own_wake_key(owner)
    return (wake or queue_key) .. ':' .. owner
  end

  -- Ends the BLPOP that a waiter's claim is blocked behind, or will be. A migrating slot rejects
  -- new keys, which must not abort the handoff.
  function queue.unblock(owner, waiter)
    local blocks = field(waiter, 'blocks')
    if blocks then
      local key = blocks == 'own' and queue.own_wake_key(owner) or wake
      redis.pcall('DEL', key)
      redis.pcall('RPUSH', key, owner)
      redis.pcall('PEXPIRE', key, queue.RESERVATION_MS)
    end
  end

  -- Makes a waiter poll now. This is best effort, because waiters also poll on a timer.
  function queue.notify(owner, waiter)
    queue.unblock(owner, waiter)
    redis.pcall('PUBLISH', field(waiter, 'channel'), owner)
  end

  -- Makes the head poll now, so that it learns when the lock becomes available.
  function queue.notify_head()
    local owner, waiter = queue.first()
    if owner then
      queue.notify(owner, waiter)
    end
  end

  return queue
end
