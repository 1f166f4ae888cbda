-- The latest successful run of a job, a hash with these fields:
--
-- holder      the entry of the run
-- occurrence  the latest completed occurrence (Unix ms), if there was a schedule
-- next        the occurrence after that one (Unix ms)
-- schedule    `occurrence`, `next` and the cron schedule that they came from, without its time zone
-- completed   Unix microseconds
-- expires     Unix ms. The key lives longer, for queued waiters and for the occurrence.
--
-- A permanent completion has the `expires` of NEVER_MS, and its key has no TTL.

-- How long the key outlives `expires`. It matches the queue, so every waiter sees the completion.
local COMPLETION_GRACE_MS = 60000
-- The end of the year 9999.
local NEVER_MS = 253402300800000

-- Returns the completion, or nil if there is none.
local function read_completion(key, now_ms)
  local fields =
    redis.call('HMGET', key, 'holder', 'occurrence', 'completed', 'expires', 'next', 'schedule')
  if not fields[1] then
    return nil
  end
  return {
    holder = fields[1],
    token = tonumber(field(fields[1], 'token')) or 0,
    occurrence_ms = tonumber(fields[2]),
    next_occurrence_ms = tonumber(fields[5]),
    schedule = fields[6],
    completed_us = tonumber(fields[3]) or 0,
    left_ms = math.max((tonumber(fields[4]) or 0) - now_ms, 0),
    is_permanent = tonumber(fields[4]) == NEVER_MS,
  }
end

-- Returns the value of `schedule`. It repeats the period, because a client replaces only the period
-- if it has no cron schedule or does not know this field. The stale field then matches no caller.
local function encode_schedule(completion, crontab)
  return format_integer(completion.occurrence_ms) .. ' '
    .. format_integer(completion.next_occurrence_ms) .. ' ' .. crontab
end

-- Returns whether the period of the `completion`, which may be nil, comes from this cron schedule.
local function has_crontab(completion, crontab)
  if not (completion and completion.schedule and crontab) then
    return false
  end
  return completion.schedule == encode_schedule(completion, crontab)
end

local function make_permanent(key)
  redis.call('PERSIST', key)
  redis.call('HSET', key, 'expires', format_integer(NEVER_MS))
end

-- Replaces the `old` completion, which may be nil, unless that is for a later occurrence.
-- `new` has the `holder`, `retention_ms`, `is_permanent` and, with a schedule, `occurrence_ms` and
-- `next_occurrence_ms`. A cron schedule also has a `crontab`.
local function store_completion(key, old, new, now_us)
  local ttl_ms = new.retention_ms + COMPLETION_GRACE_MS
  if old and old.occurrence_ms then
    if new.occurrence_ms and new.occurrence_ms < old.occurrence_ms then
      return
    end
    ttl_ms = math.max(ttl_ms, redis.call('PTTL', key))
  end
  redis.call('HSET', key, 'holder', new.holder, 'completed', format_integer(now_us),
    'expires', format_integer(math.floor(now_us / 1000) + new.retention_ms))
  if new.occurrence_ms then
    redis.call('HSET', key, 'occurrence', format_integer(new.occurrence_ms),
      'next', format_integer(new.next_occurrence_ms))
    if new.crontab then
      redis.call('HSET', key, 'schedule', encode_schedule(new, new.crontab))
    end
  end
  if new.is_permanent or (old and old.is_permanent) then
    make_permanent(key)
  else
    redis.call('PEXPIRE', key, format_integer(ttl_ms))
  end
end
