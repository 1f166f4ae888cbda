-- The latest successful run of a job, a hash with these fields:
--
-- holder      the entry of the run
-- occurrence  the latest completed occurrence (Unix ms), if there was a schedule
-- completed   Unix microseconds
-- expires     Unix ms. The key lives longer, for queued waiters and for the occurrence.

-- How long the key outlives `expires`. It matches the queue, so every waiter sees the completion.
local COMPLETION_GRACE_MS = 60000

-- Returns the completion, or nil if there is none.
local function read_completion(key, now_ms)
  local fields = redis.call('HMGET', key, 'holder', 'occurrence', 'completed', 'expires')
  if not fields[1] then
    return nil
  end
  return {
    holder = fields[1],
    token = tonumber(field(fields[1], 'token')) or 0,
    occurrence_ms = tonumber(fields[2]),
    completed_us = tonumber(fields[3]) or 0,
    left_ms = math.max((tonumber(fields[4]) or 0) - now_ms, 0),
  }
end

-- Replaces the `old` completion, which may be nil, unless that is for a later occurrence.
-- `new` has the `holder`, the optional `occurrence_ms`, and `retention_ms`.
local function store_completion(key, old, new, now_us)
  local ttl_ms = new.retention_ms + COMPLETION_GRACE_MS
  if old and old.occurrence_ms then
    if new.occurrence_ms and new.occurrence_ms < old.occurrence_ms then
      return
    end
    ttl_ms = math.max(ttl_ms, redis.call('PTTL', key))
  end
  local expires_ms = math.floor(now_us / 1000) + new.retention_ms
  redis.call('HSET', key, 'holder', new.holder, 'completed', now_us, 'expires', expires_ms)
  if new.occurrence_ms then
    redis.call('HSET', key, 'occurrence', new.occurrence_ms)
  end
  redis.call('PEXPIRE', key, ttl_ms)
end
