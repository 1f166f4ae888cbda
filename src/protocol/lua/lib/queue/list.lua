-- Returns the number of waiters, and {owner ID, arrival (ms), entry} for the first live ones. A
-- number above MAX_LISTED may include dead waiters.
local function list_waiters(waiters, queue_key)
  local MAX_LISTED = 1000
  local MAX_SEARCHED = 2000
  local queue = open_queue(waiters, queue_key)
  local listed = {}
  local live = 0
  local searched = 0
  while true do
    local first, last = format_integer(searched), format_integer(searched + STEP - 1)
    local arrivals = redis.call('ZRANGE', queue_key, first, last, 'WITHSCORES')
    local owners = {}
    for i = 1, #arrivals, 2 do
      owners[#owners + 1] = arrivals[i]
    end
    local entries = #owners > 0 and call_with('HMGET', waiters, owners)
    for i, owner in ipairs(owners) do
      if queue.is_live(entries[i]) then
        live = live + 1
        if live <= MAX_LISTED then
          listed[live] = {owner, math.floor(arrivals[2 * i] / 1000), entries[i]}
        end
      end
    end
    if #owners < STEP then
      return live, listed
    end

    searched = searched + STEP
    if live >= MAX_LISTED or searched >= MAX_SEARCHED then
      local count = live + redis.call('ZCARD', queue_key) - searched
      if count > MAX_LISTED then
        return count, listed
      end
    end
  end
end

-- Returns 1 if anybody is waiting, and otherwise 0. The rest of a very long queue counts as live.
local function count_first_waiter(waiters, queue_key)
  local MAX_SEARCHED = 3000
  local searched, size = 0, 1
  while true do
    local first, last = format_integer(searched), format_integer(searched + size - 1)
    local owners = redis.call('ZRANGE', queue_key, first, last)
    if #owners == 0 then
      return 0
    elseif searched >= MAX_SEARCHED then
      return 1
    end
    local queue = open_queue(waiters, queue_key)
    for _, waiter in ipairs(call_with('HMGET', waiters, owners)) do
      if queue.is_live(waiter) then
        return 1
      end
    end
    searched, size = searched + size, math.min(8 * size, STEP)
  end
end
