-- Acquires an exclusive lock or joins its queue. Waiters poll by repeating this call.
--
-- Replies with one of:
--   {'granted', fencing token, last crash or nil}
--   {'busy', ms left, place in the queue, the lock's value, holder or nil}
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local quarantine_marker = KEYS[6] -- only with a quarantine
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])
local identity = ARGV[3]
local contact = optional(ARGV[4])
local quarantine_ms = tonumber(optional(ARGV[5]))

local refusal = quarantine_ms and check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end
return acquire(lock, record, waiters, queue_key, wake, owner, ttl_ms, identity, contact)
