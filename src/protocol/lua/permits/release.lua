-- Releases permits, and either starts their cooldown or hands them off.
-- Replies with 'held' or 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

-- If the lease has already expired, `load_state` records a crash for a holder that is still in the
-- record. A clean release removes the holder first, to prevent that. One that reports a crash must
-- let it happen, because the code below stores `crash` only for a lease that was still held.
local state
if crash then
  state = load_state(keys)
  redis.call('HDEL', keys.record, 'holder:' .. owner)
else
  redis.call('HDEL', keys.record, 'holder:' .. owner)
  state = load_state(keys)
end

local was_held = redis.call('ZSCORE', keys.leases, owner)
if was_held and takes_whole_limit(owner) then
  if crash then
    redis.call('HSET', keys.record, 'crashed', crash)
  else
    redis.call('HDEL', keys.record, 'crashed')
  end
end

if cooldown_ms > 0 and was_held then
  redis.call('ZADD', keys.leases, state.now_ms + cooldown_ms, owner)
  open_queue(keys.waiters, keys.queue).notify_head()
else
  remove_lease(state, owner)
  hand_off_permits(state)
end
retain(state)
return was_held and 'held' or 'not_held'
