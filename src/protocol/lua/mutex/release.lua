-- Releases an exclusive lock. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

return release(lock, record, waiters, queue_key, wake, owner, crash, cooldown_ms)
