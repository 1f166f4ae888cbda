-- Releases an exclusive lock. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local is_plain = (ARGV[2] or 'none') == 'none' and (ARGV[3] or 'none') == 'none'

local value = redis.call('GET', lock)
local is_uncontended = is_plain and value == owner and redis.call('EXISTS', queue_key) == 0
if is_uncontended then
  local token = tonumber(redis.call('HGET', record, 'fencing')) or 0
  local time = redis.call('TIME')
  -- A token that is ahead of the clock needs a longer retention, which the slow path computes.
  if token <= time[1] * 1000000 + time[2] then
    redis.call('DEL', lock)
    redis.call('HDEL', record, 'holder', 'crashed')
    redis.call('PEXPIRE', record, CLEAN_RETENTION_MS)
    return 'held'
  end
end
