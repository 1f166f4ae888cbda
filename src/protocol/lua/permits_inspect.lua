-- Returns a snapshot of a counted lock.
-- KEYS   leases, record, waiters, queue
-- reply  see inspect.lua. The last clean release is always nil, and the limit is nil if the lock is
--        idle and unpinned.
--#include list_waiters.lua
local fields = redis.call('HMGET', KEYS[2], 'fencing', 'crashed', 'limit', 'pinned')
local leases, holders = redis.call('ZRANGEBYSCORE', KEYS[1], 1e12, '+inf', 'WITHSCORES'), {}
for i = 1, #leases, 2 do
  local holder = redis.call('HGET', KEYS[2], 'holder:' .. leases[i])
  if leases[i + 1] - now > 0 then
    holders[#holders + 1] = {leases[i], math.floor(leases[i + 1] - now), holder}
  elseif holder and string.match(leases[i], '^%d+') == fields[3] then
    fields[2] = 'expired ' .. holder                       -- the next acquire will record this
  end
end
if #leases == 0 then                                       -- they may have been evicted
  local record = redis.call('HGETALL', KEYS[2])
  for i = 1, #record, 2 do
    if string.match(record[i], '^holder:(%d+):') == fields[3] then
      fields[2] = 'expired ' .. record[i + 1]
    end
  end
end
local limit = (fields[4] or #holders + waiter_count > 0) and fields[3]
return {holders, waiter_count, listed, fields[1], fields[2], false, limit}
