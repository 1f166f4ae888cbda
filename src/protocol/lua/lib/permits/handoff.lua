-- Bounds the run time of a script. The next call picks up any remaining waiters.
local MAX_RESERVATIONS = 100

local function fits(state, owner)
  local used = tonumber(redis.call('ZSCORE', state.keys.leases, 'used')) or 0
  return used + permit_count(owner) <= permit_limit(owner)
end

local function ms_until_next_expiry(state)
  local now_ms = state.now_ms
  local lease =
    redis.call('ZRANGEBYSCORE', state.keys.leases, now_ms, '+inf', 'WITHSCORES', 'LIMIT', '0', '1')
  return math.ceil((tonumber(lease[2]) or now_ms) - now_ms)
end

-- Reserves the available permits for waiters in FIFO order, and notifies them.
local function hand_off_permits(state)
  -- Most locks are uncontended.
  if redis.call('EXISTS', state.keys.queue) == 0 then
    return
  end
  local queue = open_queue(state.keys.waiters, state.keys.queue)
  for _ = 1, MAX_RESERVATIONS do
    local owner, waiter = queue.first()
    if not owner or not fits(state, owner) then
      return
    end
    queue.remove(owner)
    local expiry_ms = math.floor(state.now_ms) + queue.RESERVATION_MS
    add_lease(state, owner, expiry_ms)
    redis.call('HSET', state.keys.record, 'reserved', owner .. ' ' .. format_integer(expiry_ms))
    retain(state)
    queue.notify(owner, waiter)
  end
end
