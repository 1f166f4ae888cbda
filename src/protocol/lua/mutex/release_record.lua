-- The first half of a release during a slot migration, when a script can use only one key.
-- Always replies with 'held', because only release_key.lua can tell.
local record = KEYS[1]
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

if is_last_holder(record, owner) then
  record_ending(record, crash)
  retain_record(record, crash, cooldown_ms, CLEAN_RETENTION_MS)
end
return 'held'
