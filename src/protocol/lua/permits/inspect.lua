-- Takes a snapshot of a counted lock, without writing.
--
-- Replies as mutex/inspect.lua does. The last clean release is always nil, and the limit is nil if
-- the lock is idle and unpinned.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}

local now_ms = clock_us() / 1000
local waiter_count, listed = list_waiters(keys.waiters, keys.queue)
local fields = redis.call('HMGET', keys.record, 'fencing', 'crashed', 'limit', 'pinned')
local token, crash, limit, is_pinned = fields[1], fields[2], tonumber(fields[3]), fields[4]

-- Report the crashes that the next `load_state` will record.
local leases = {}
local expiries = redis.call('ZRANGEBYSCORE', keys.leases, MIN_EXPIRY_SCORE, '+inf', 'WITHSCORES')
for i = 1, #expiries, 2 do
  local owner, left_ms = expiries[i], tonumber(expiries[i + 1]) - now_ms
  local holder = redis.call('HGET', keys.record, 'holder:' .. owner)
  if left_ms > 0 then
    leases[#leases + 1] = {owner, math.floor(left_ms), holder, clock_us()}
  elseif holder and permit_count(owner) == limit then
    crash = 'cause=expired ' .. holder
  end
end
if #expiries == 0 then
  -- The leases may have been evicted.
  local record = redis.call('HGETALL', keys.record)
  for i = 1, #record, 2 do
    local owner = string.match(record[i], '^holder:(%d+:.*)$')
    if owner and permit_count(owner) == limit then
      crash = 'cause=expired ' .. record[i + 1]
    end
  end
end

local is_in_use = #leases > 0 or waiter_count > 0
local limit_in_effect = false
if limit and (is_in_use or is_pinned) then
  limit_in_effect = limit_reply(limit, is_pinned)
end
return {leases, waiter_count, listed, token, crash, false, limit_in_effect}
