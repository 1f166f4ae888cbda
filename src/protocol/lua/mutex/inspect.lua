-- Takes a snapshot of an exclusive lock. Only the question 'all' is about every waiter. For 'first',
-- their number is 1 if the lock is free and anybody is waiting. Otherwise, it is 0.
--
-- Replies with {leases, number of waiters, waiters, fencing token, last crash, last clean release,
-- limit, permits in use, next page}, where a lease is {the lock's value, ms left or nil if the key
-- has lost its TTL, holder or nil, the server's time (Unix microseconds)}. The last three fields
-- apply only to a counted lock.
local lock, record, waiters, queue_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local question = ARGV[1]

-- Tells a lock that has lost its TTL from unrelated data, which must never be revoked.
local function is_lock(value, holder)
  local OWNER_PATTERN = string.rep('%x', 32) .. '$'
  if value == field(holder, 'owner')
    or string.find(value, '^' .. RESERVED_PREFIX .. OWNER_PATTERN)
    or string.find(value, '^' .. COOLDOWN_PREFIX .. OWNER_PATTERN) then
    return true
  end
  -- The record may have expired. A bare ID could be an application's own data, except under a key
  -- that leasehold reserves, such as that of a job.
  return string.find(lock, ':lh:', 1, true) and string.find(value, '^' .. OWNER_PATTERN)
end

local token, holder, crash, released = read_record(record)
local value = redis.call('GET', lock)
local left_ms = redis.call('PTTL', lock)
if left_ms == -1 and not is_lock(value, holder) then
  return {err = 'WRONGTYPE the key has no expiry'}
end

local leases = {}
if value then
  leases[1] = {value, left_ms >= 0 and left_ms, holder, clock_us()}
elseif holder then
  -- The next acquire will record this.
  crash = 'cause=expired ' .. holder
end

local waiter_count, listed = 0, {}
if question == 'all' then
  waiter_count, listed = list_waiters(waiters, queue_key)
elseif question == 'first' and not value then
  waiter_count = count_first_waiter(waiters, queue_key)
end
return {leases, waiter_count, listed, token, crash, released, false, 0, false}
