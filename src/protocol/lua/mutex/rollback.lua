-- Rolls back an acquire of an exclusive lock. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]

return roll_back(lock, record, waiters, queue_key, wake, owner)
