-- Continues renew.lua for a holder that has lost its lease. It may still be at work, so it needs
-- protection if the server has forgotten it.
local testimony = record and decode_testimony(ARGV[3])

if testimony and not may_have_expired(record, testimony) then
  protect_if_forgotten(lock, record, value, testimony)
end
return 'not_held'
