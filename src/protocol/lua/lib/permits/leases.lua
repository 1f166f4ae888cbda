-- A counted lock. A RwLock is a semaphore with a million permits, of which a reader takes one and
-- a writer takes all. Owner IDs are prefixed with their permit count, as in '3:9f...'.
--
-- keys.leases  sorted set: owner IDs, scored by expiry (ms), and `used`, scored by the permits in
--              use. A lease without a holder in the record is a reservation or a cooldown.
-- keys.record  hash: `fencing` (the latest token), `limit`, `pinned` (if set_limit.lua chose the
--              limit), the entry `crashed`, and an entry `holder:OWNER` for each holder
--
-- The functions take the `state` that `load_state` returns.

-- Every expiry is above this score, and every count is below it.
local MIN_EXPIRY_SCORE = '1000000000000'

local function permit_count(owner)
  return tonumber(string.match(owner, '^%d+'))
end

-- Returns a limit as it appears in replies: {number of permits, 1 if it is pinned or else 0}.
local function limit_reply(limit, is_pinned)
  return {limit, is_pinned and 1 or 0}
end

-- Makes both keys outlive the last lease. It must follow the last change to a lease or the record.
local function retain(state)
  local leases, record = state.keys.leases, state.keys.record
  local last = redis.call('ZRANGE', leases, '-1', '-1', 'WITHSCORES')
  local owner = last[1] or ''
  local end_ms = math.max(tonumber(last[2]) or 0, state.now_ms)
  local fields = redis.call('HMGET', record, 'fencing', 'crashed', 'pinned', 'holder:' .. owner)
  local token, crash, is_pinned, holder = fields[1], fields[2], fields[3], fields[4]
  -- Only a holder of all permits can leave a crash behind, and its lease is the only one.
  local may_crash = holder and permit_count(owner) == state.limit
  local is_clean = not (crash or may_crash or is_pinned)
  local retention_ms = is_clean and CLEAN_RETENTION_MS or CRASH_RETENTION_MS
  local until_ms = retained_until_ms(end_ms, token, retention_ms)
  redis.call('PEXPIREAT', leases, until_ms)
  redis.call('PEXPIREAT', record, until_ms)
end

-- Returns whether `owner` had a lease.
local function remove_lease(state, owner)
  local leases = state.keys.leases
  if redis.call('ZREM', leases, owner) == 0 then
    return false
  end
  if tonumber(redis.call('ZINCRBY', leases, -permit_count(owner), 'used')) == 0 then
    redis.call('DEL', leases)
  end
  return true
end

-- Reclaims a holder's permits, and records a crash if it held all of them.
local function revoke(state, owner)
  local record = state.keys.record
  local holder = redis.call('HGET', record, 'holder:' .. owner)
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder:' .. owner)
  remove_lease(state, owner)
  if holder and permit_count(owner) == state.limit then
    redis.call('HSET', record, 'crashed', 'cause=expired ' .. holder)
  end
end

-- Revokes expired leases, and returns the `keys`, the time `now_ms`, the `limit` (0 if unset) and
-- whether that `is_pinned`.
local function load_state(keys)
  local stored = redis.call('HMGET', keys.record, 'limit', 'pinned')
  local state = {
    keys = keys,
    now_ms = clock_us() / 1000,
    limit = tonumber(stored[1]) or 0,
    is_pinned = stored[2] ~= false,
  }
  if redis.call('EXISTS', keys.leases) == 1 then
    local expired = redis.call('ZRANGEBYSCORE', keys.leases, MIN_EXPIRY_SCORE, state.now_ms)
    for _, owner in ipairs(expired) do
      revoke(state, owner)
    end
  elseif state.limit > 0 then
    -- Holders remain in the record if their leases were evicted or deleted.
    local fields = redis.call('HGETALL', keys.record)
    for i = 1, #fields, 2 do
      local owner = string.match(fields[i], '^holder:(%d+:.*)$')
      if owner then
        revoke(state, owner)
      end
    end
  end
  return state
end
