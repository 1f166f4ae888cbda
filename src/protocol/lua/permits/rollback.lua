-- Rolls back an acquire of permits. Preserves `crashed` for the next holder.
-- Replies with 'held' if permits were granted to the caller or reserved for it, or with 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owner = ARGV[1]

-- Remove the holder before `load_state` can record its expired lease as a crash.
redis.call('HDEL', keys.record, 'holder:' .. owner)
local state = load_state(keys)
open_queue(keys.waiters, keys.queue).remove(owner)
local was_held = remove_lease(state, owner)
hand_off_permits(state)
-- A waiter that gives up must not touch the leases, because the holder's transaction watches them.
if was_held or redis.call('EXISTS', keys.leases) == 0 then
  retain(state)
end
return was_held and 'held' or 'not_held'
