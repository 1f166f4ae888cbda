-- Shortens a lease on a counted lock. Replies with 'held' or 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2]}
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])

local state = load_state(keys)

local function shorten(lease, expiry_ms)
  -- Redis allows this `retain` when out of memory, and then the writes that follow.
  retain(state)
  redis.call('ZADD', keys.leases, math.min(state.now_ms + ttl_ms, expiry_ms), lease)
  retain(state)
end

-- The cooldown of a forgotten holder stands in for its lease, unless it may have had company that
-- has yet to renew.
local protection = redis.call('HGET', keys.record, 'blocked')
local is_alone = takes_whole_limit(owner) and field(protection, 'owner') == owner
if is_alone and is_protected(state, protection) then
  local lease = field(protection, 'lease')
  shorten(lease, live_expiry_ms(state, lease))
end

local expiry_ms = live_expiry_ms(state, owner)
local holder = redis.call('HGET', keys.record, 'holder:' .. owner)
-- A lease without a holder has been released and is in cooldown, which must not end early.
if not expiry_ms or not holder then
  return 'not_held'
end
shorten(owner, expiry_ms)
-- Without its `term`, a waiter does not conclude that the server has forgotten the lease.
redis.call('HSET', keys.record, 'holder:' .. owner, (string.gsub(holder, ' term=%d+', '')))
return 'held'
