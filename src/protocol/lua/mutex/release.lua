-- Releases an exclusive lock. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local is_plain = (ARGV[2] or 'none') == 'none' and (ARGV[3] or 'none') == 'none'

local value = redis.call('GET', lock)
local is_uncontended = is_plain and value == owner and redis.call('EXISTS', queue_key) == 0
if is_uncontended and release_uncontended(lock, record, redis.call('HGET', record, 'fencing')) then
  return 'held'
end
