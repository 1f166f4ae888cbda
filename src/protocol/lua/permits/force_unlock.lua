-- Revokes the permits of the given owners and hands them off.
-- Replies with 'held' if at least one of them had a lease, or with 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owners = ARGV

local state = load_state(keys)
revoke_expired(state)
local reply = 'not_held'
for _, owner in ipairs(owners) do
  if redis.call('ZSCORE', keys.leases, owner) then
    revoke(state, owner)
    reply = 'held'
  end
end
hand_off_permits(state)
retain(state)
return reply
