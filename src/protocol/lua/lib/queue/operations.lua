-- The FIFO wait queue, which consists of up to three keys:
--
-- queue_key  sorted set: owner IDs, scored by arrival time (Unix microseconds). Integers are
--            cheaper than fractions, which Redis parses again for every comparison.
-- waiters    hash: owner ID to an entry with `polled` (ms), `channel`, the identity, and `blocks`
--            if the waiter may send its claim in advance, behind a BLPOP
-- wake       list: at most one element, which ends that BLPOP. Only exclusive locks have it.
--            For permits and on Redlock, `blocks` is `own`, and each waiter has such a list.

-- The longest time between two polls of a waiter.
local POLL_INTERVAL_MS = 1000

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

  -- Returns up to `limit` owner IDs from the front, or from behind `after_score`.
  local function owners_from(after_score, limit)
    local min = after_score and '(' .. after_score or '-inf'
    return redis.call('ZRANGEBYSCORE', queue_key, min, '+inf', 'LIMIT', '0', limit)
  end

  -- Returns the owner ID and the entry of the first live waiter, or nil. Prunes the dead waiters
  -- that it passes. Starts behind `after_score`, if any.
  --
  -- It also returns nil after a step of dead waiters, and sets `has_work_left`. A lock that is freed
  -- then is not handed off, and the polls of the live waiters continue the search.
  function queue.first(after_score)
    -- ZRANGE is cheaper, and this is on the path of every handoff.
    local front = after_score and owners_from(after_score, '1')
      or redis.call('ZRANGE', queue_key, '0', '0')
    local owner = front[1]
    if not owner then
      return nil
    end
    local waiter = redis.call('HGET', waiters, owner)
    if queue.is_live(waiter) then
      return owner, waiter
    end

    -- One dead waiter is the usual case, but a process that dies can leave thousands.
    for _, limit in ipairs({8, STEP}) do
      local owners = owners_from(after_score, format_integer(limit))
      if #owners == 0 then
        return nil
      end
      local entries = call_with('HMGET', waiters, owners)
      local dead = {}
      while owners[#dead + 1] and not queue.is_live(entries[#dead + 1]) do
        dead[#dead + 1] = owners[#dead + 1]
      end
      if #dead > 0 then
        call_with('ZREM', queue_key, dead)
        call_with('HDEL', waiters, dead)
      end
      if #dead < limit then
        return owners[#dead + 1], entries[#dead + 1]
      end
    end
    has_work_left = true
    return nil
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
