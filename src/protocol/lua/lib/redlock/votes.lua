-- One Redlock node's part of a mutex. It has the keys of an exclusive lock, with three differences:
--
-- - The lock's value is a vote, 'OWNER#ATTEMPT'. The number keeps a delayed request from removing
--   the vote of a later attempt, which a holder may count on.
-- - A waiter stays in the queue while the lock is reserved for it. The reservation follows the head
--   of the queue, whose order changes when a waiter's ticket arrives.
-- - The record also has `ticket`, which belongs to the last waiter that was granted the vote, and
--   two entries: `released` for the latest holder that released the lock cleanly, and `revoked` for
--   the latest one that was force-unlocked or reported a crash with its release.

-- Returns the attempt number if `value` is a vote for `owner`, and otherwise nil.
local function attempt_of(value, owner)
  return tonumber(string.match(value or '', '^' .. owner .. '#(%d+)$'))
end

-- Whether the latest vote was for `owner`, and has been neither yielded nor released.
local function had_last_vote(record, owner)
  return attempt_of(field(redis.call('HGET', record, 'holder'), 'owner'), owner) ~= nil
end

-- Whether a lock with this value can go to the first waiter.
local function is_unclaimed(value)
  return not value or string.sub(value, 1, #RESERVED_PREFIX) == RESERVED_PREFIX
end

-- Reserves the lock for the first waiter, or frees it if there is none. `value` is its current
-- value. The `caller` is not notified, because it would only win the same minority again.
local function reserve(lock, queue, value, caller)
  local owner, waiter = queue.first()
  if not owner then
    redis.call('DEL', lock)
  elseif value ~= RESERVED_PREFIX .. owner then
    redis.call('SET', lock, RESERVED_PREFIX .. owner, 'PX', queue.RESERVATION_MS)
    if owner == caller then
      queue.unblock(owner, waiter)
    else
      queue.notify(owner, waiter)
    end
  end
end

local function leave_queue(queue, owner)
  queue.remove(owner)
  redis.call('DEL', queue.own_wake_key(owner))
end
