-- The fast path of a clean release, for a lock that the caller holds and that has no queue. `token`
-- is the record's. Returns whether it has released the lock.
local function release_uncontended(lock, record, token)
  local time = redis.call('TIME')
  -- A token that is ahead of the clock needs a longer retention, which the slow path computes.
  if (tonumber(token) or 0) <= time[1] * 1000000 + time[2] then
    redis.call('DEL', lock)
    redis.call('HDEL', record, 'holder', 'crashed')
    redis.call('PEXPIRE', record, CLEAN_RETENTION_MS)
    return true
  end
  return false
end
