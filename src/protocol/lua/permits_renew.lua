-- Renews a lease on a counted lock.
-- KEYS   leases, record
-- ARGV   see renew.lua
-- reply  1 renewed; 0 the caller holds no permits
--#include permits.lua
local lease_end = tonumber(redis.call('ZSCORE', leases, ARGV[1]))
-- A lease without a holder has been released and is in cooldown.
if not lease_end or not redis.call('HGET', record, 'holder:' .. ARGV[1]) then
  return 0
end
-- Redis allows this write when out of memory, and then the ones that follow.
retain()
redis.call('ZADD', leases, math.max(now + ARGV[2], lease_end), ARGV[1])
retain()
return 1
