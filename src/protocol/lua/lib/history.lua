-- The recent attempts of a job: a hash from owner ID to an entry. An entry starts with the fields
-- of a holder and, with a schedule, its `occurrence` and the `next` one (Unix ms). The end of the
-- attempt appends `outcome`, the optional `exit_code` or `panicked`, and `ended` (Unix
-- microseconds). Forgetting the job appends `forgotten`.

-- The history holds one more, so that this many survive a rollback.
local MAX_ATTEMPTS = 20
-- One week.
local MIN_HISTORY_RETENTION_MS = 604800000

local function has_ended(attempt)
  return field(attempt, 'outcome') ~= nil
end

-- Returns whether an attempt that has not been forgotten had a schedule.
local function has_scheduled_attempt(history)
  local attempts = redis.call('HGETALL', history)
  for i = 2, #attempts, 2 do
    if field(attempts[i], 'occurrence') and not field(attempts[i], 'forgotten') then
      return true
    end
  end
  return false
end

-- Adds an attempt, evicts the oldest if necessary, and retains the history for at least `ttl_ms`.
local function begin_attempt(history, owner, attempt, ttl_ms)
  -- A retry must not evict a second attempt.
  redis.call('HDEL', history, owner)
  local attempts = redis.call('HGETALL', history)
  if #attempts / 2 > MAX_ATTEMPTS then
    local oldest, oldest_token = nil, math.huge
    for i = 1, #attempts, 2 do
      local token = tonumber(field(attempts[i + 1], 'token')) or 0
      if token < oldest_token then
        oldest, oldest_token = attempts[i], token
      end
    end
    redis.call('HDEL', history, oldest)
  end
  redis.call('HSET', history, owner, attempt)
  redis.call('PEXPIRE', history, math.max(ttl_ms, redis.call('PTTL', history)))
end

-- Appends the fields in `outcome` to an attempt, unless it has already ended. `retention_ms` is
-- optional.
local function end_attempt(history, owner, outcome, retention_ms)
  -- Write even on a retry, so that WAIT covers the first request.
  redis.call('PEXPIRE', history,
    math.max(retention_ms or 0, MIN_HISTORY_RETENTION_MS, redis.call('PTTL', history)))
  local attempt = redis.call('HGET', history, owner)
  if attempt and not has_ended(attempt) then
    -- A success completes the job again, so its status must show it.
    if field(outcome, 'outcome') == 'succeeded' then
      attempt = string.gsub(attempt, ' forgotten=1', '')
    end
    redis.call('HSET', history, owner,
      attempt .. ' ' .. outcome .. ' ended=' .. format_integer(clock_us()))
  end
end
