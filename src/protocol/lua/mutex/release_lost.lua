-- Continues release_slow.lua for a caller that does not hold the lock.
value = recall_holder(record, value, owner, crash, decode_testimony(ARGV[4]))
return release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
