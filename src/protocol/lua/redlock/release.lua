-- Releases the vote of any attempt by `owner`, and leaves the queue. Either starts the cooldown or
-- reserves the lock for the first waiter. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local is_plain = ARGV[2] == 'none' and ARGV[3] == 'none' -- neither a crash nor a cooldown
local token = ARGV[4]

local value = redis.call('GET', lock)
local is_uncontended = is_plain and redis.call('EXISTS', queue_key) == 0
if is_uncontended and string.find(value or '', owner .. '#', 1, true) == 1 then
  local past = redis.call('HMGET', record, 'fencing', 'released', 'crashed')
  local time = redis.call('TIME')
  local released = 'token=' .. token .. ' owner=' .. owner
  -- The slow path handles three cases:
  --
  -- - A crash, which this release must keep if it is a later holder's.
  -- - A token that is ahead of the clock, which needs a longer retention.
  -- - A `released` that names a later holder. Tokens have 16 digits, so the entries sort by token.
  if not past[3] and (tonumber(past[1]) or 0) <= time[1] * 1000000 + time[2]
    and (past[2] or '') < released then
    -- Delete first: Redis allows that when out of memory, and then the writes that follow.
    redis.call('DEL', lock)
    redis.call('HDEL', record, 'holder')
    redis.call('HSET', record, 'released', released)
    redis.call('PEXPIRE', record, REDLOCK_RETENTION_MS)
    return 'held'
  end
end
