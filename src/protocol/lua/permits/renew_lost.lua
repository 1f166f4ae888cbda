-- Continues renew.lua for a holder that has lost its lease. It may still be at work, so it needs
-- protection if the server has forgotten it.
local testimony = decode_testimony(ARGV[3])
if not testimony then
  return 'not_held'
end
testimony.share = format_integer(permit_limit(owner)) .. '!'
if may_have_expired(keys.record, testimony) or not has_forgotten(state, testimony) then
  return 'not_held'
end

-- Redis allows this `retain` when out of memory, and then the writes that follow.
retain(state)
local orphans = revoke_expired(state)
if not takes_whole_limit(owner) then
  -- This holder cannot know whether it has company, so it counts as alone until another appears.
  -- The others must still find the record behind, and so must the waiters that have seen them.
  testimony.token = '0'
  local protection = redis.call('HGET', keys.record, 'blocked')
  local protects_others = is_protected(state, protection) and field(protection, 'owner') ~= owner
  if protects_others or orphans > 1 then
    testimony.share = format_integer(permit_limit(owner))
  end
end
protect(state, testimony)
return 'not_held'
