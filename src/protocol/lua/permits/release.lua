-- Releases permits, and either starts their cooldown or hands them off.
-- Replies with 'held' or 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0
local testimony = decode_testimony(ARGV[4])

local state = load_state(keys)
local was_held = live_expiry_ms(state, owner) ~= nil
-- A lease that has expired is recorded as such, unless its holder has finished cleanly after all.
local has_expired = not was_held and redis.call('ZSCORE', keys.leases, owner)
if crash and not was_held then
  revoke(state, owner)
end
redis.call('HDEL', keys.record, 'holder:' .. owner)
-- A forgotten holder ends its protective cooldown, but has lost its permits all the same.
local ends_protection = not was_held and end_protection(state, owner)
if ends_protection then
  note_ending(state, owner)
end
local is_recalled = testimony and recall_holder(state, owner, crash, testimony)
local ending_counts = was_held or ends_protection or is_recalled

if ending_counts and takes_whole_limit(owner) then
  if crash then
    redis.call('HSET', keys.record, 'crashed', crash)
  else
    redis.call('HDEL', keys.record, 'crashed')
  end
end

if cooldown_ms > 0 and ending_counts then
  if was_held then
    redis.call('ZADD', keys.leases, state.now_ms + cooldown_ms, owner)
  else
    add_lease(state, owner, state.now_ms + cooldown_ms)
  end
  open_queue(keys.waiters, keys.queue).notify_head()
elseif ending_counts or has_expired then
  remove_lease(state, owner)
  hand_off_permits(state)
end
retain(state)
return was_held and 'held' or 'not_held'
