-- Continues renew.lua for a holder that has lost its lease. It may still be at work, so it needs
-- protection if the server has forgotten it.
local testimony = decode_testimony(ARGV[3])
if not testimony then
  return 'not_held'
end
testimony.share = format_integer(permit_limit(owner)) .. '!'
local is_newer = find_gap(redis.call('HGET', keys.record, 'ended'), testimony.token) == '0'
if may_have_expired(keys.record, testimony, is_newer) or not has_forgotten(state, testimony) then
  return 'not_held'
end

-- Redis allows this `retain` when out of memory, and then the writes that follow.
retain(state)
local orphans = revoke_expired(state)
if not takes_whole_limit(owner) then
  -- This holder cannot know whether it has company, so the cooldown lasts until all holders that
  -- have appeared have released. The others must still find the record behind, and so must the
  -- waiters that have seen them.
  local MAX_COMPANY_LENGTH = 40000 -- about a thousand holders
  testimony.token = '0'
  local protection = redis.call('HGET', keys.record, 'blocked')
  local is_unbounded = orphans > 1
  if is_protected(state, protection) then
    local owners = field(protection, 'owner')
    is_unbounded = is_unbounded or not owners or #owners > MAX_COMPANY_LENGTH
    testimony.company = owners and without_owner(owners, owner)
  end
  if is_unbounded then
    testimony.share = format_integer(permit_limit(owner))
  end
end
protect(state, testimony)
return 'not_held'
