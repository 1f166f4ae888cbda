-- Like mutex/force_unlock.lua, but the next waiter stays in the queue.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local expected_value = ARGV[1]
local token = ARGV[2] -- the largest one that a quorum has stored

if redis.call('GET', lock) ~= expected_value then
  return 'not_held'
end
redis.call('DEL', lock)
local _, holder, crash = read_record(record)
if holder then
  crash = record_expiry(record, holder)
end
local owner = owner_of(expected_value)
if owner then
  -- A crash cannot tell restore.lua that this was deliberate, because a partition leaves one too.
  record_latest(record, 'revoked', owner, token)
  raise_token(record, tonumber(token))
end
retain_record(record, crash, 0, REDLOCK_RETENTION_MS)
reserve(lock, open_queue(waiters, queue_key, wake))
return 'held'
