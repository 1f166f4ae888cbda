-- Continues acquire.lua with a second fast path, for a waiter that claims its reservation. The lock
-- stands idle until this has run.
local contact = optional(ARGV[4])

local is_claim = value == RESERVED_PREFIX .. owner and not quarantine_marker
if is_claim then
  local last_token, _, crash = read_record(record)
  -- A sighting begins with its token. The slow path handles a record that is behind it.
  local seen_token = tonumber(string.match(sighting or '', '^%d+')) or 0
  if seen_token <= (tonumber(last_token) or 0) then
    local reply = admit(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity,
      contact, last_token, crash)
    return with_value(reply, value_key, max_length)
  end
end
