-- The part of once_release.lua that updates the history. Runs alone during a slot migration.
-- KEYS   last: history
-- ARGV   as for once_release.lua
-- reply  1
local history, time = KEYS[#KEYS], redis.call('TIME')
local retention = tonumber(ARGV[8] or 0)
-- A write even on a retry, so that WAIT covers the first attempt.
redis.call('PEXPIRE', history, math.max(retention, 604800000, redis.call('PTTL', history)))
local rest = string.match(redis.call('HGET', history, ARGV[1]) or '', '^running %- (.*)$')
if rest then
  local ended = string.format(' %.0f ', time[1] * 1000000 + time[2])
  redis.call('HSET', history, ARGV[1], ARGV[5] .. ended .. rest)
end
return 1
