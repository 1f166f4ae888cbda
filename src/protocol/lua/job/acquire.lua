-- Begins a run of a job, unless a completion satisfies the caller.
--
-- Replies as mutex/acquire.lua does, with the server's time (Unix microseconds) as the sixth field
-- of a 'busy' reply, or with one of:
--   {'completed'}
--   {'other_schedule'}, which is 'completed' by a caller with a different schedule or time zone
--   {'other_zone', the occurrence, next occurrence and zone or nil with which to ask again}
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
local retention_ms = tonumber(ARGV[9])
local max_attempts = tonumber(optional(ARGV[10]))
local starts_any_time = optional(ARGV[11]) ~= nil
local is_permanent = optional(ARGV[12]) ~= nil
local is_forced = optional(ARGV[13]) ~= nil
local crontab = optional(ARGV[14])
local seen = decode_sighting(ARGV[15])
local zone = optional(ARGV[16])
local FIRST_ABANDONED = 17 -- from here on, the owner IDs that the caller has given up

-- How far the caller's clock may be from the server's.
local MAX_SKEW_MS = 60000

-- How soon after its occurrence a call must arrive to be taken for a scheduler's: ten minutes.
local MAX_DELAY_MS = 600000

-- One cron schedule in two time zones has periods that overlap. If each call counted toward its own
-- period, a fleet in two zones would run the job twice. If the first completion covered the other
-- zone's occurrence, a manual retry from a laptop would cancel the fleet's next run. Two rules
-- prevent both:
--
-- 1. A call that overlaps the current period of another zone joins that period. It retries it if it
--    has failed, and skips it if it has completed. A forced run repeats it.
-- 2. A call from the job's home zone always counts toward its own period. That matters if the fleet
--    has made no attempt at an occurrence, so that a laptop has found no period to join.
--
-- The home is where the scheduler is. Each attempt copies it from the previous one.

-- Returns the period of the last attempt at the caller's cron schedule, with its zone and the job's
-- home. If the attempt does not name its schedule, only the completion's period is known.
local function last_period(attempt, completion)
  if crontab and field(attempt, 'cron') == string.gsub(crontab, ' ', '_') then
    return {
      occurrence_ms = tonumber(field(attempt, 'occurrence')),
      next_occurrence_ms = tonumber(field(attempt, 'next')),
      zone = field(attempt, 'zone'),
      home = field(attempt, 'home'),
    }
  end
  return has_crontab(completion, crontab) and completion or nil
end

-- Returns the job's home if the caller begins an attempt after the `last` period, which may be nil.
--
-- The first call that is on time sets the home. A manual call can be on time by chance, so another
-- zone needs two consecutive occurrences to take over.
local function find_home(last, arrived_ms)
  local home = last and last.home
  if not zone or arrived_ms - occurrence_ms > MAX_DELAY_MS then
    return home
  end
  if not home or (last.zone == zone and last.next_occurrence_ms == occurrence_ms) then
    return zone
  end
  return home
end

-- Two occurrences of one schedule in one time zone either have the same period, or periods that do
-- not overlap. The period of an attempt can stand in for the `completion`.
local function has_other_schedule(completion)
  if not occurrence_ms or completion.occurrence_ms >= next_occurrence_ms then
    return false
  end
  if completion.next_occurrence_ms and completion.next_occurrence_ms <= occurrence_ms then
    return false
  end
  return completion.occurrence_ms ~= occurrence_ms
    or completion.next_occurrence_ms ~= next_occurrence_ms
end

-- Whether an `attempt`, which may be nil, has failed only because the CLI had to stop what its
-- command left in the background. A retry would repeat the work, and then fail in the same way.
--
-- Such an attempt counts for as long as a success would, which includes every caller that has
-- waited for it. Otherwise, one signal would suspend a job that recurs by its retention.
local function has_done_its_work(attempt, arrived_ms)
  local work_done = field(attempt, 'work_done')
  local is_done = work_done == '1'
  if not work_done then
    -- An attempt that was stored without that field says so only in its reason.
    local reason = string.gsub(field(attempt, 'reason') or '', '%%20', ' ')
    is_done = string.find(reason, '^the command succeeded, but leasehold stopped')
  end
  return is_done and arrived_ms < tonumber(field(attempt, 'ended')) / 1000 + retention_ms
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
local attempts = read_attempts(history)
-- Without an occurrence, the caller would mistake an earlier night's completion for tonight's, and
-- its attempt would hide that the job is overdue.
if not occurrence_ms then
  if (completion and completion.occurrence_ms) or has_scheduled_attempt(attempts) then
    roll_back(lock, record, waiters, queue_key, wake, owner)
    return {'schedule_required'}
  end
end

local last = last_period(attempts[1], completion)
local arrived_ms = queued_us and queued_us / 1000 or now_ms
local home = find_home(last, arrived_ms)
-- A period without a zone may be the scheduler's, so it is never overruled.
local is_at_home = last and last.zone and home and home == zone
if last and not is_at_home and has_other_schedule(last) and now_ms < last.next_occurrence_ms then
  roll_back(lock, record, waiters, queue_key, wake, owner)
  return {'other_zone', last.occurrence_ms, last.next_occurrence_ms, last.zone or false}
end

-- Whether the caller can skip the job because of this completion.
local function satisfies_caller(completion)
  if is_forced then
    return false
  end
  if occurrence_ms then
    if completion.occurrence_ms and completion.occurrence_ms >= occurrence_ms then
      return true
    end
    -- The caller is late for an occurrence in another zone's period, which has since ended.
    return not is_at_home and has_crontab(completion, crontab) and has_other_schedule(completion)
  end
  -- A run that completed while the caller was waiting for it counts even after its retention has
  -- ended. With a short retention, the waiters would otherwise run the job one after another.
  local was_waiting = queued_us ~= nil and completion.completed_us >= queued_us
  return completion.left_ms > 0 or was_waiting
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
if not is_forced and (not value or value == RESERVED_PREFIX .. owner) then
  local count, latest = count_failures(attempts, occurrence_ms)
  if (max_attempts and count >= max_attempts) or has_done_its_work(latest, arrived_ms) then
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
  if crontab then
    attempt = attempt .. ' cron=' .. string.gsub(crontab, ' ', '_')
  end
  if zone then
    attempt = attempt .. ' zone=' .. zone
  end
  if home then
    attempt = attempt .. ' home=' .. home
  end
  if starts_any_time then
    attempt = attempt .. ' any_time=1'
  end
  local history_retention_ms = math.max(retention_ms, MIN_HISTORY_RETENTION_MS)
  begin_attempt(history, owner, attempt, ttl_ms + history_retention_ms)
end
return reply
