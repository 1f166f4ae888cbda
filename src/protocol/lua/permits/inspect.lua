-- Takes a snapshot of a counted lock. The question decides which leases it lists:
--
-- lease OWNER     that owner's
-- last            the last to expire
-- summary         the last few to expire
-- holders         that of one holder, and the last to expire
-- all             those of the holders, and the last to expire. Only this lists the waiters.
-- page [POSITION] a step of them. The reply has the position of the next page.
--
-- Replies as mutex/inspect.lua does, or with {'again'}. The last clean release is always nil, and
-- the limit is that of the latest grant. Only 'summary' and 'all' count the permits in use, and
-- 'holders' counts the holders in their place.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local question, argument = ARGV[1], ARGV[2]

local FEW = 8

local state = load_state(keys)
local leases = {}

local function list_lease(owner, expiry_ms, holder)
  local left_ms = (tonumber(expiry_ms) or 0) - state.now_ms
  if left_ms > 0 then
    leases[#leases + 1] = {owner, math.floor(left_ms), holder or false, clock_us()}
  end
end

-- Lists those members of a reply WITHSCORES that `is_wanted` accepts, given holder and expiry.
local function list_range(range, is_wanted)
  local owners = {}
  for i = 1, #range, 2 do
    owners[#owners + 1] = range[i]
  end
  for i, holder in ipairs(holders_of(state, owners)) do
    if not is_wanted or is_wanted(holder, range[2 * i]) then
      list_lease(owners[i], range[2 * i], holder)
    end
  end
end

local function last_leases(count)
  return redis.call('ZRANGE', keys.leases, '-' .. count, '-1', 'WITHSCORES')
end

local function is_held(holder)
  return holder
end

local function is_unheld(holder)
  return not holder
end

local function list_holders()
  local record = redis.call('HGETALL', keys.record)
  for i = 1, #record, 2 do
    local owner = string.match(record[i], '^holder:(%d+/%d+:.*)$')
    if owner then
      list_lease(owner, redis.call('ZSCORE', keys.leases, owner), record[i + 1])
    end
  end
end

-- Lists some of the holders, and returns the number of all. `expired` has every expired lease.
local function count_holders(expired)
  list_range(last_leases(FEW), is_held)
  if #leases == 0 then
    -- Cooldowns hide the holders.
    list_holders()
    return #leases
  end
  local function count_present(values)
    local count = 0
    for _, value in ipairs(values) do
      count = count + (value and 1 or 0)
    end
    return count
  end
  local other_fields = redis.call('HMGET', keys.record,
    'fencing', 'renewed', 'limit', 'whole', 'crashed', 'reserved', 'blocked', 'ended')
  local length = redis.call('HLEN', keys.record)
  return length - count_present(other_fields) - count_present(holders_of(state, expired))
end

-- Returns the position of the next page, or false. The pages go by expiry, so a renewal can only
-- move a lease to a later one. Each starts with the last expiry of the previous one, so the caller
-- must remove what it has been given.
--
-- A position also has the last expiry and the latest token at the time of the first page. They
-- tell the leases that have been added since, which could keep the caller busy forever.
local function list_page(position)
  local from, last_expiry, last_token = string.match(position or '', '^(%S+) (%S+) (%S+)$')
  if not from then
    from, last_expiry = state.now_ms, last_leases(1)[2] or '0'
    last_token = redis.call('HGET', keys.record, 'fencing') or '0'
  end
  local range = redis.call('ZRANGEBYSCORE', keys.leases, from, '+inf', 'WITHSCORES',
    'LIMIT', '0', format_integer(STEP))
  list_range(range, function(holder, expiry_ms)
    if holder then
      return (tonumber(field(holder, 'token')) or 0) <= tonumber(last_token)
    end
    return tonumber(expiry_ms) <= tonumber(last_expiry)
  end)
  if #range < 2 * STEP then
    return false
  end
  local is_stuck = #leases == 0 and range[#range] == range[2]
  return (is_stuck and '(' or '') .. range[#range] .. ' ' .. last_expiry .. ' ' .. last_token
end

local used, expired = 0, nil
if question == 'summary' or question == 'holders' or question == 'all' then
  expired = find_expired(state)
  if #expired == STEP then
    -- This is the only write. Without it, every question would have to count them all again.
    revoke_all(state, expired)
    return {'again'}
  end
  used = (tonumber(redis.call('ZSCORE', keys.leases, 'used')) or 0) - sum_of_permits(expired)
end

local waiter_count, listed, next_page = 0, {}, false
if question == 'lease' then
  list_lease(argument, redis.call('ZSCORE', keys.leases, argument))
elseif question == 'last' then
  list_range(last_leases(1))
elseif question == 'summary' then
  list_range(last_leases(FEW))
elseif question == 'holders' then
  used = count_holders(expired)
  leases = {leases[#leases]}
  list_range(last_leases(1), is_unheld)
elseif question == 'page' then
  next_page = list_page(argument)
else
  list_holders()
  list_range(last_leases(1), is_unheld)
  waiter_count, listed = list_waiters(keys.waiters, keys.queue)
end

local fields = redis.call('HMGET', keys.record, 'fencing', 'crashed', 'limit', 'whole')
local token, crash, limit, whole = fields[1], fields[2], fields[3], fields[4]
local holder = whole and redis.call('HGET', keys.record, 'holder:' .. whole)
if holder and not live_expiry_ms(state, whole) then
  -- The next acquire will record this.
  crash = 'cause=expired ' .. holder
end
return {leases, waiter_count, listed, token, crash, false, limit, used, next_page}
