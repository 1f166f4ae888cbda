-- Like mutex/force_unlock.lua, but the next waiter stays in the queue.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local expected_value = ARGV[1]
local token = ARGV[2] -- the largest one that a quorum has stored

local is_held = redis.call('GET', lock) == expected_value
if is_held then
  redis.call('DEL', lock)
end
-- The holder does not know yet that it has lost the lock, so it may ask the nodes to restore its
-- votes. `revoked` makes restore.lua refuse. `crashed` could not do that, because a vote that
-- merely expires during a partition leaves it too. A node that lacks the vote needs the entry as
-- well, because it is the one that the holder asks.
local owner = owner_of(expected_value)
if owner then
  record_latest(record, 'revoked', owner, token)
  raise_token(record, tonumber(token))
end
local _, holder, crash = read_record(record)
if is_held and holder then
  crash = record_expiry(record, holder)
end
-- Without the vote, the record keeps its expiry, unless the writes above have just created it.
if is_held or redis.call('PTTL', record) == -1 then
  retain_record(record, crash, 0, REDLOCK_RETENTION_MS)
end
if not is_held then
  return 'not_held'
end
reserve(lock, open_queue(waiters, queue_key, wake))
return 'held'
