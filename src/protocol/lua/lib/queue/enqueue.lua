-- The longest time between two polls of a waiter.
local POLL_INTERVAL_MS = 1000

-- Enqueues a waiter or records its poll. Returns its place: 'head', 'behind', or 'unqueued' if it
-- has no `contact`, which is the entry that says how to notify it.
local function enqueue(waiters, queue_key, owner, identity, contact)
  local QUEUE_TTL_MS = '60000' -- every poll extends it; a number would be formatted on each use
  if not contact then
    return 'unqueued'
  end
  local now_us = format_integer(clock_us())
  local is_new = redis.call('ZADD', queue_key, 'NX', now_us, owner) == 1
  local poll = 'polled=' .. string.sub(now_us, 1, -4)
  redis.call('HSET', waiters, owner, poll .. ' ' .. contact .. ' ' .. identity)
  redis.call('PEXPIRE', queue_key, QUEUE_TTL_MS)
  redis.call('PEXPIRE', waiters, QUEUE_TTL_MS)

  -- The common case under contention: if even the head has only just arrived, nobody is dead.
  local head = redis.call('ZRANGE', queue_key, '0', '0', 'WITHSCORES')
  if (clock_us() - head[2]) / 1000 < POLL_INTERVAL_MS then
    return head[1] == owner and 'head' or 'behind'
  end

  -- Every dead waiter is ahead of the head or behind a live waiter, so polls prune them all.
  local queue = open_queue(waiters, queue_key)
  if not is_new then
    queue.first(redis.call('ZSCORE', queue_key, owner))
  end
  if queue.first() == owner then
    return 'head'
  end
  return 'behind'
end
