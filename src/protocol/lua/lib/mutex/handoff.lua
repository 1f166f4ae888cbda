-- Reserves the lock for the first waiter and notifies it. Returns the lock's new value, or nil if
-- nobody is waiting.
local function hand_off(lock, waiters, queue_key, wake)
  local queue = open_queue(waiters, queue_key, wake)
  local owner, waiter = queue.first()
  if not owner then
    return nil
  end
  local reservation = RESERVED_PREFIX .. owner
  queue.remove(owner)
  redis.call('SET', lock, reservation, 'PX', queue.RESERVATION_MS)
  queue.notify(owner, waiter)
  return reservation
end
