-- Takes a snapshot of a counted lock, without writing.
--
-- Replies as mutex/inspect.lua does. The last clean release is always nil, and the limit is that of
-- the latest grant.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}

local now_ms = clock_us() / 1000
local waiter_count, listed = list_waiters(keys.waiters, keys.queue)
local fields = redis.call('HMGET', keys.record, 'fencing', 'crashed', 'limit')
local token, crash, limit = fields[1], fields[2], fields[3]

-- Report the crashes that the next `revoke_expired` will record.
local leases = {}
local expiries = redis.call('ZRANGEBYSCORE', keys.leases, MIN_EXPIRY_SCORE, '+inf', 'WITHSCORES')
for i = 1, #expiries, 2 do
  local owner, left_ms = expiries[i], tonumber(expiries[i + 1]) - now_ms
  local holder = redis.call('HGET', keys.record, 'holder:' .. owner)
  if left_ms > 0 then
    leases[#leases + 1] = {owner, math.floor(left_ms), holder, clock_us()}
  elseif holder and takes_whole_limit(owner) then
    crash = 'cause=expired ' .. holder
  end
end
if #expiries == 0 then
  -- The leases may have been evicted.
  local record = redis.call('HGETALL', keys.record)
  for i = 1, #record, 2 do
    local owner = string.match(record[i], '^holder:(%d+/%d+:.*)$')
    if owner and takes_whole_limit(owner) then
      crash = 'cause=expired ' .. record[i + 1]
    end
  end
end

return {leases, waiter_count, listed, token, crash, false, limit}
