local MAX_LISTED_WAITERS = 1000

-- Returns the number of live waiters, and {owner ID, arrival (ms), entry} for the first of them.
local function list_waiters(waiters, queue_key)
  local queue = open_queue(waiters, queue_key)
  local count = 0
  local listed = {}
  local arrivals = redis.call('ZRANGE', queue_key, 0, -1, 'WITHSCORES')
  for i = 1, #arrivals, 2 do
    local owner, arrival_us = arrivals[i], tonumber(arrivals[i + 1])
    local waiter = redis.call('HGET', waiters, owner)
    if queue.is_live(waiter) then
      count = count + 1
      if count <= MAX_LISTED_WAITERS then
        listed[count] = {owner, math.floor(arrival_us / 1000), waiter}
      end
    end
  end
  return count, listed
end
