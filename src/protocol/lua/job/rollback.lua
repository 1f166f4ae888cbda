-- Rolls back job/acquire.lua. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local history = KEYS[6]
local owner = ARGV[1]

redis.call('HDEL', history, owner)
return roll_back(lock, record, waiters, queue_key, owner)
