-- Rolls back an acquire of permits. Preserves `crashed` for the next holder.
-- Replies with 'held' if permits were granted to the caller or reserved for it, or with 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owner = ARGV[1]

-- Even a lease that has expired is no crash, because its owner never used it.
redis.call('HDEL', keys.record, 'holder:' .. owner)
local state = load_state(keys)
local queue = open_queue(keys.waiters, keys.queue)
local was_head = redis.call('ZRANGE', keys.queue, '0', '0')[1] == owner
queue.remove(owner)
local was_held = live_expiry_ms(state, owner) ~= nil
local has_freed = remove_lease(state, owner) or end_protection(state, owner)
-- Without any lease, the record may still have holders, which only an acquire can deal with.
local has_leases = redis.call('EXISTS', keys.leases) == 1
if has_freed or has_leases then
  hand_off_permits(state)
end
if was_head and has_leases and ms_until_next_expiry(state) < POLL_INTERVAL_MS then
  -- Only the head polls for the end of a cooldown, so the new one must learn of its place.
  queue.notify_head()
end
-- A waiter that gives up must not touch the leases, because the holder's transaction watches them.
if has_freed or not has_leases then
  retain(state)
end
return was_held and 'held' or 'not_held'
