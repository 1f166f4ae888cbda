-- The recent attempts of a job: a hash from owner ID to an entry. An entry starts with the fields
-- of a holder and, with a schedule, its `occurrence`, the `next` one (Unix ms), and `any_time` if
-- calls may start anywhere in between. The end of the attempt appends `outcome`, the optional
-- `reason` and `work_done` or `panicked`, and `ended` (Unix microseconds). Forgetting the job
-- appends `forgotten`.
--
-- With a cron schedule, an entry also has that schedule as `cron`, the time `zone` of its period,
-- and the job's `home` zone, if those are known. job/acquire.lua explains them.

-- The history holds one more, so that this many survive a rollback.
local HISTORY_LENGTH = 20
-- One week.
local MIN_HISTORY_RETENTION_MS = 604800000

local function has_ended(attempt)
  return field(attempt, 'outcome') ~= nil
end

local function token_of(attempt)
  return tonumber(field(attempt, 'token')) or 0
end

-- Returns the attempts that have not been forgotten, newest first.
local function read_attempts(history)
  local stored = redis.call('HGETALL', history)
  local attempts = {}
  for i = 2, #stored, 2 do
    if not field(stored[i], 'forgotten') then
      attempts[#attempts + 1] = stored[i]
    end
  end
  table.sort(attempts, function(a, b)
    return token_of(a) > token_of(b)
  end)
  return attempts
end

local function has_scheduled_attempt(attempts)
  for _, attempt in ipairs(attempts) do
    if field(attempt, 'occurrence') then
      return true
    end
  end
  return false
end

-- Returns the number of `attempts` at `occurrence_ms` since the last success, and the latest of
-- them. `occurrence_ms` is nil without a schedule. No attempt may be running.
local function count_failures(attempts, occurrence_ms)
  local last_success = 0
  for _, attempt in ipairs(attempts) do
    if field(attempt, 'outcome') == 'succeeded' then
      last_success = math.max(last_success, token_of(attempt))
    end
  end
  local count = 0
  local latest = nil
  for _, attempt in ipairs(attempts) do
    -- Without a schedule, both sides are nil, so all unscheduled attempts match.
    local is_same_occurrence = tonumber(field(attempt, 'occurrence')) == occurrence_ms
    if is_same_occurrence and token_of(attempt) > last_success then
      count = count + 1
      latest = latest or attempt
    end
  end
  return count, latest
end

-- Adds an attempt, evicts the oldest if necessary, and retains the history for at least `ttl_ms`.
local function begin_attempt(history, owner, attempt, ttl_ms)
  -- A retry must not evict a second attempt.
  redis.call('HDEL', history, owner)
  local attempts = redis.call('HGETALL', history)
  if #attempts / 2 > HISTORY_LENGTH then
    local oldest, oldest_token = nil, math.huge
    for i = 1, #attempts, 2 do
      local token = token_of(attempts[i + 1])
      if token < oldest_token then
        oldest, oldest_token = attempts[i], token
      end
    end
    redis.call('HDEL', history, oldest)
  end
  redis.call('HSET', history, owner, attempt)
  redis.call('PEXPIRE', history, format_integer(math.max(ttl_ms, redis.call('PTTL', history))))
end

-- Appends the fields in `outcome` to an attempt, unless it has already ended. Only a success has a
-- `retention_ms`.
local function end_attempt(history, owner, outcome, retention_ms)
  -- Write even on a retry, so that WAIT covers the first request.
  local ttl_ms = math.max(redis.call('PTTL', history), COMPLETION_GRACE_MS)
  redis.call('PEXPIRE', history, format_integer(ttl_ms))
  local attempt = redis.call('HGET', history, owner)
  if not attempt or has_ended(attempt) then
    return
  end
  if retention_ms then
    -- A success completes the job again, so its status must show it.
    attempt = string.gsub(attempt, ' forgotten=1', '')
    -- The history expires with the completion, which a schedule keeps for a year.
    ttl_ms = retention_ms + COMPLETION_GRACE_MS
  else
    ttl_ms = math.max(ttl_ms, MIN_HISTORY_RETENTION_MS)
  end
  redis.call('HSET', history, owner,
    attempt .. ' ' .. outcome .. ' ended=' .. format_integer(clock_us()))
  redis.call('PEXPIRE', history, format_integer(ttl_ms))
end
