-- Revokes an exclusive lock and hands it off. The next holder sees an expired predecessor.
-- Replies with 'held', or with 'not_held' if the lock's value has changed.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local expected_value = ARGV[1]

-- The holder that the operator saw may have released the lock since. Spare its successor.
if redis.call('GET', lock) ~= expected_value then
  return 'not_held'
end
redis.call('DEL', lock)
local _, holder, crash = read_record(record)
if holder then
  crash = record_expiry(record, holder)
end
retain_record(record, crash, 0, CLEAN_RETENTION_MS)
hand_off(lock, waiters, queue_key, wake)
return 'held'
