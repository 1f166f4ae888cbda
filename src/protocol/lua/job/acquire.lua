-- Begins a run of a job, unless a completion satisfies the caller.
--
-- Replies as mutex/acquire.lua does, with the server's time (Unix microseconds) as the sixth field
-- of a 'busy' reply, or with one of:
--   {'completed'}
--   {'other_schedule'}, which is 'completed' by a caller with a different schedule or time zone
--   {'future', ms until the time of the completion}
--   {'premature', ms until the occurrence}
--   {'missed', ms since the next occurrence}
--   {'schedule_required'}
--   {'exhausted', the number of unsuccessful attempts, the latest of them}
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local completion_key, history = KEYS[6], KEYS[7]
local quarantine_marker = KEYS[8] -- only with a quarantine
local owner = ARGV[1]
local ttl_ms = ARGV[2]
local identity = ARGV[3]
local contact = optional(ARGV[4])
local quarantine_ms = tonumber(optional(ARGV[5]))
local occurrence_ms = tonumber(optional(ARGV[6]))
local next_occurrence_ms = tonumber(optional(ARGV[7]))
local queued_us = tonumber(optional(ARGV[8])) -- when the caller first found the lock busy
local history_retention_ms = tonumber(ARGV[9])
local max_attempts = tonumber(optional(ARGV[10]))
local starts_any_time = optional(ARGV[11]) ~= nil
local is_permanent = optional(ARGV[12]) ~= nil
local is_forced = optional(ARGV[13]) ~= nil
local crontab = optional(ARGV[14])
local seen = decode_sighting(ARGV[15])
local FIRST_ABANDONED = 16 -- from here on, the owner IDs that the caller has given up

-- How far the caller's clock may be from the server's.
local MAX_SKEW_MS = 60000

-- Whether the caller can skip the job because of this completion.
local function satisfies_caller(completion)
  if is_forced then
    return false
  end
  if occurrence_ms then
    return (completion.occurrence_ms ~= nil and completion.occurrence_ms >= occurrence_ms)
      or is_in_other_zone(completion, crontab, occurrence_ms)
  end
  -- A run that completed while the caller was waiting for it counts even after its retention has
  -- ended. With a short retention, the waiters would otherwise run the job one after another.
  local was_waiting = queued_us ~= nil and completion.completed_us >= queued_us
  return completion.left_ms > 0 or was_waiting
end

-- Two occurrences of one schedule in one time zone either have the same period, or periods that do
-- not overlap. The `completion` satisfies the caller, so its period ends after the caller's starts.
local function has_other_schedule(completion)
  if not occurrence_ms or completion.occurrence_ms >= next_occurrence_ms then
    return false
  end
  return completion.occurrence_ms ~= occurrence_ms
    or completion.next_occurrence_ms ~= next_occurrence_ms
end

-- If the reply to a grant is lost, the caller sends a rollback and retries under a new owner ID.
-- The retry can overtake the rollback. It would then wait for the caller's own lease, or count an
-- attempt that never ran toward `max_attempts`, so it performs those rollbacks itself.
for i = FIRST_ABANDONED, #ARGV do
  redis.call('HDEL', history, ARGV[i])
  roll_back(lock, record, waiters, queue_key, wake, ARGV[i])
end

local now_us = clock_us()
local now_ms = math.floor(now_us / 1000)
if occurrence_ms and occurrence_ms - now_ms > MAX_SKEW_MS then
  return {'premature', occurrence_ms - now_ms}
end

-- The caller may be in the queue, and the lock may be reserved for it. The calls to `roll_back`
-- below remove the caller, and pass such a reservation on to the next waiter.
local completion = read_completion(completion_key, now_ms)
-- Without an occurrence, the caller would mistake an earlier night's completion for tonight's, and
-- its attempt would hide that the job is overdue.
if not occurrence_ms then
  if (completion and completion.occurrence_ms) or has_scheduled_attempt(history) then
    roll_back(lock, record, waiters, queue_key, wake, owner)
    return {'schedule_required'}
  end
end
if completion and satisfies_caller(completion) then
  roll_back(lock, record, waiters, queue_key, wake, owner)
  -- A wrong date must not disable the job silently until that date has come.
  local ahead_ms = math.max(completion.completed_us / 1000, completion.occurrence_ms or 0) - now_ms
  -- No date matters if the completion is for this very occurrence or, without a schedule, if it is
  -- permanent. The caller would skip the job even if the clock had always been right.
  local is_same_run
  if occurrence_ms then
    is_same_run = completion.occurrence_ms == occurrence_ms
  else
    is_same_run = completion.is_permanent
  end
  if ahead_ms > MAX_SKEW_MS and not is_same_run then
    return {'future', ahead_ms}
  end
  if is_permanent and not completion.is_permanent then
    make_permanent(completion_key)
  end
  if has_other_schedule(completion) then
    return {'other_schedule'}
  end
  return {'completed'}
end
if next_occurrence_ms and now_ms - next_occurrence_ms > MAX_SKEW_MS then
  return {'missed', now_ms - next_occurrence_ms}
end

local refusal = quarantine_ms and check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end

local value = protect_if_forgotten(lock, record, redis.call('GET', lock), seen)

-- While another caller runs the job, its attempt may still succeed, so the limit applies only once
-- the lock is available.
if max_attempts and not is_forced and (not value or value == RESERVED_PREFIX .. owner) then
  local count, latest = count_failures(history, occurrence_ms)
  if count >= max_attempts then
    roll_back(lock, record, waiters, queue_key, wake, owner)
    return {'exhausted', count, latest}
  end
end

local reply =
  acquire(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity, contact, seen)
if reply[1] == 'busy' then
  reply[6] = now_us
elseif reply[1] == 'granted' then
  local token = reply[2]
  local attempt = 'token=' .. format_integer(token) .. ' owner=' .. owner .. ' ' .. identity
  if occurrence_ms then
    attempt = attempt .. ' occurrence=' .. format_integer(occurrence_ms)
      .. ' next=' .. format_integer(next_occurrence_ms)
  end
  if starts_any_time then
    attempt = attempt .. ' any_time=1'
  end
  begin_attempt(history, owner, attempt, ttl_ms + history_retention_ms)
end
return reply
