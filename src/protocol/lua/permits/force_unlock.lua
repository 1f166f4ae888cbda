-- Revokes the permits of up to a step of owners, and hands them off.
-- Replies with 'held' if at least one of them had a lease, or with 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local last_token = tonumber(ARGV[#ARGV]) -- the arguments before it are the owner IDs

local state = load_state(keys)
revoke_expired(state)
local owners = {}
for i = 1, #ARGV - 1 do
  owners[i] = ARGV[i]
end
local revoked = {}
for i, holder in ipairs(holders_of(state, owners)) do
  -- The caller may have seen a reservation, which its waiter has claimed since. Spare that holder.
  local is_successor = (tonumber(field(holder, 'token')) or 0) > last_token
  if not is_successor and live_expiry_ms(state, owners[i]) then
    revoked[#revoked + 1] = owners[i]
  end
end
revoke_all(state, revoked)
hand_off_permits(state)
retain(state)
return #revoked > 0 and 'held' or 'not_held'
