-- Takes a snapshot of an exclusive lock.
--
-- Replies with {leases, number of waiters, waiters, fencing token, last crash, last clean release,
-- limit}, where a lease is {the lock's value, ms left, holder or nil}. The limit is always nil.
local lock, record, waiters, queue_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]

local waiter_count, listed = list_waiters(waiters, queue_key)
local token, holder, crash, released = read_record(record)
local value, left_ms = redis.call('GET', lock), redis.call('PTTL', lock)
if left_ms == -1 then
  return {err = 'WRONGTYPE the key has no expiry'}
end

local leases = {}
if value then
  leases[1] = {value, left_ms, holder}
elseif holder then
  -- The next acquire will record this.
  crash = 'cause=expired ' .. holder
end
return {leases, waiter_count, listed, token, crash, released, false}
