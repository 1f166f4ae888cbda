-- A counted lock. A RwLock is a semaphore with a million permits, of which a reader takes one and
-- a writer takes all. Each request is judged by its own limit. Owner IDs are prefixed with their
-- permit count and that limit, as in '2/5:9f...'.
--
-- keys.leases  sorted set: owner IDs, scored by expiry (ms), and `used`, scored by the permits in
--              use. A lease without a holder in the record is a reservation or a cooldown.
-- keys.record  hash: `fencing` (the latest token), `limit` (that of the latest grant, only for
--              inspection), `whole` (the latest owner that was granted its whole limit), the entry
--              `crashed`, and an entry `holder:OWNER` for each holder. For forgotten.lua, `renewed`
--              has the time of the latest renewal (us), `reserved` the owner ID and the expiry of
--              the latest reservation, and the entry `blocked` names the `lease` of the latest
--              protective cooldown and the `owner`s whose releases end it. history.lua describes
--              the entry `ended`.
--              permits/inspect.lua counts the holders, so it must know every other field.
--
-- The functions take the `state` that `load_state` returns.

-- Every expiry is above this score, and every count is below it.
local MIN_EXPIRY_SCORE = '1000000000000'

local function permit_count(owner)
  return tonumber(string.match(owner, '^%d+'))
end

local function permit_limit(owner)
  return tonumber(string.match(owner, '^%d+/(%d+)'))
end

-- Only such an owner, for example a writer, can leave a crash behind or repair one.
local function takes_whole_limit(owner)
  local count, limit = string.match(owner, '^(%d+)/(%d+)')
  return count == limit
end

-- Makes both keys outlive the last lease. It must follow the last change to a lease or the record.
local function retain(state)
  local leases, record = state.keys.leases, state.keys.record
  local last = redis.call('ZRANGE', leases, '-1', '-1', 'WITHSCORES')
  local end_ms = math.max(tonumber(last[2]) or 0, state.now_ms)
  local fields = redis.call('HMGET', record, 'fencing', 'crashed', 'whole')
  local token, crash, whole = fields[1], fields[2], fields[3]
  -- A whole limit fits only while no permit is in use, so at most one holder has taken one. Its
  -- lease need not be the last, because callers with higher limits may have joined it since.
  local may_crash = whole and redis.call('HGET', record, 'holder:' .. whole)
  local is_clean = not (crash or may_crash)
  local retention_ms = is_clean and CLEAN_RETENTION_MS or CRASH_RETENTION_MS
  local until_ms = retained_until_ms(end_ms, token, retention_ms)
  redis.call('PEXPIREAT', leases, until_ms)
  redis.call('PEXPIREAT', record, until_ms)
end

local function add_lease(state, owner, expiry_ms)
  redis.call('ZADD', state.keys.leases, expiry_ms, owner)
  redis.call('ZINCRBY', state.keys.leases, permit_count(owner), 'used')
end

local function return_permits(state, count)
  if tonumber(redis.call('ZINCRBY', state.keys.leases, -count, 'used')) == 0 then
    redis.call('DEL', state.keys.leases)
  end
end

-- Returns whether `owner` had a lease.
local function remove_lease(state, owner)
  if redis.call('ZREM', state.keys.leases, owner) == 0 then
    return false
  end
  return_permits(state, permit_count(owner))
  return true
end

-- Records a crash if `owner` had the entry `holder` for its whole limit when it lost its lease.
local function record_loss(state, owner, holder)
  if holder and takes_whole_limit(owner) then
    redis.call('HSET', state.keys.record, 'crashed', 'cause=expired ' .. holder)
  end
end

-- Reclaims a holder's permits.
local function revoke(state, owner)
  local record = state.keys.record
  local holder = redis.call('HGET', record, 'holder:' .. owner)
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  redis.call('HDEL', record, 'holder:' .. owner)
  remove_lease(state, owner)
  record_loss(state, owner, holder)
end

-- Returns when the lease of `owner` expires, or nil unless it has one that is still valid.
local function live_expiry_ms(state, owner)
  local expiry_ms = tonumber(redis.call('ZSCORE', state.keys.leases, owner))
  return expiry_ms and expiry_ms > state.now_ms and expiry_ms or nil
end

-- Whether the cooldown that the record's entry `blocked` describes is in force.
local function is_protected(state, protection)
  return protection and live_expiry_ms(state, field(protection, 'lease') or '') ~= nil
end

-- Returns the comma-separated `owners` without `owner`, or nil if none is left.
local function without_owner(owners, owner)
  local list = ',' .. owners .. ','
  local first, last = string.find(list, ',' .. owner .. ',', 1, true)
  if first then
    list = string.sub(list, 1, first) .. string.sub(list, last + 1)
  end
  return #list > 1 and string.sub(list, 2, -2) or nil
end

-- Stops protecting `owner`, and removes the cooldown if that protects nobody else. Returns whether
-- it has removed one that was in force.
local function end_protection(state, owner)
  local protection = redis.call('HGET', state.keys.record, 'blocked')
  local owners = field(protection, 'owner')
  if not owners then
    return false
  end
  local others = without_owner(owners, owner)
  if others then
    if others ~= owners then
      local entry = 'lease=' .. field(protection, 'lease') .. ' owner=' .. others
      redis.call('HSET', state.keys.record, 'blocked', entry)
    end
    return false
  end
  local was_protected = is_protected(state, protection)
  redis.call('HDEL', state.keys.record, 'blocked')
  remove_lease(state, field(protection, 'lease'))
  return was_protected
end

-- Returns the `keys` and the time `now_ms`.
local function load_state(keys)
  return {keys = keys, now_ms = clock_us() / 1000}
end
