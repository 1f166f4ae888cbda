-- Enqueues a waiter at its ticket, which is a Unix time in microseconds. A waiter without one keeps
-- its position, or is put behind all others. Returns the result of `enqueue`, and the position.
--
-- A waiter that has this node's vote is not in the queue, but returns to it if it yields. Its
-- ticket is therefore kept in `record`, or a node with a slow clock would put a newcomer first.
local function enqueue_at(record, waiters, queue_key, owner, identity, contact, ticket_us)
  ticket_us = ticket_us or tonumber(redis.call('ZSCORE', queue_key, owner))
  if not ticket_us then
    local last_us = tonumber(redis.call('ZRANGE', queue_key, '-1', '-1', 'WITHSCORES')[2])
    local granted_us = tonumber(redis.call('HGET', record, 'ticket'))
    ticket_us = math.max(clock_us(), (last_us or 0) + 1, (granted_us or 0) + 1)
  end
  redis.call('ZADD', queue_key, ticket_us, owner)
  return enqueue(waiters, queue_key, owner, identity, contact), ticket_us
end
