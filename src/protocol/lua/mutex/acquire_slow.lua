-- Continues acquire.lua in every case that the fast paths do not handle. These files are parts of
-- one script, so this one uses the keys and arguments that the others name, and `value`.
local quarantine_ms = optional(ARGV[5])
local seen = decode_sighting(sighting)

local refusal = quarantine_ms and check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end
value = protect_if_forgotten(lock, record, value, seen)
local reply =
  acquire(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity, contact, seen)
return with_value(reply, value_key, max_length)
