-- Revokes the permits of up to a step of owners, and hands them off.
-- Replies with 'held' if at least one of them had a lease, or with 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local owners = ARGV

local state = load_state(keys)
revoke_expired(state)
local revoked = {}
for _, owner in ipairs(owners) do
  if live_expiry_ms(state, owner) then
    revoked[#revoked + 1] = owner
  end
end
revoke_all(state, revoked)
hand_off_permits(state)
retain(state)
return #revoked > 0 and 'held' or 'not_held'
