-- Enqueues a waiter or records its poll. Returns its place: 'head', 'behind', or 'unqueued' if it
-- has no `contact`, which is the entry that says how to notify it.
local function enqueue(waiters, queue_key, owner, identity, contact)
  local QUEUE_TTL_MS = '60000' -- every poll extends it; a number would be formatted on each use
  if not contact then
    return 'unqueued'
  end
  -- Dropping the last three digits converts the time from microseconds to milliseconds.
  local now_us_text = clock_digits()
  local now_ms_text = string.sub(now_us_text, 1, -4)
  -- With NX, a waiter that is already in the queue keeps its position.
  local is_new = redis.call('ZADD', queue_key, 'NX', now_us_text, owner) == 1
  redis.call('HSET', waiters, owner, 'polled=' .. now_ms_text .. ' ' .. contact .. ' ' .. identity)
  redis.call('PEXPIRE', queue_key, QUEUE_TTL_MS)
  redis.call('PEXPIRE', waiters, QUEUE_TTL_MS)

  -- The common case under contention: if even the head has only just arrived, nobody is dead.
  local head = redis.call('ZRANGE', queue_key, '0', '0', 'WITHSCORES')
  -- The reply is {owner ID, arrival time}. The time is a string, which the subtraction converts.
  local head_waited_ms = (clock_us() - head[2]) / 1000
  if head_waited_ms < POLL_INTERVAL_MS then
    return head[1] == owner and 'head' or 'behind'
  end

  -- `queue.first` prunes the dead waiters that it passes. Each poll prunes those directly behind
  -- the caller, and those at the front. Every run of dead waiters is either at the front or behind
  -- a live waiter, so together the polls prune them all, and none has to scan the whole queue.
  local queue = open_queue(waiters, queue_key)
  if not is_new then
    queue.first(redis.call('ZSCORE', queue_key, owner))
  end
  if queue.first() == owner then
    return 'head'
  end
  return 'behind'
end
