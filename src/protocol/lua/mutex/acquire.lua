-- Acquires an exclusive lock or joins its queue. Waiters poll by repeating this call.
--
-- Replies with one of:
--   {'granted', fencing token, last crash or nil, last clean release or nil}
--   {'busy', ms left, place in the queue, the lock's value, holder or nil}
local lock, record, waiters, queue_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local quarantine_marker = KEYS[5] -- only with a quarantine
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])
local identity = ARGV[3]
local channel = optional(ARGV[4])
local quarantine_ms = tonumber(optional(ARGV[5]))

if not quarantine_ms then
  return acquire(lock, record, waiters, queue_key, owner, ttl_ms, identity, channel, EXACT_CLOCK_US)
end
local refusal = check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end
return acquire(lock, record, waiters, queue_key, owner, ttl_ms, identity, channel, COARSE_CLOCK_US)
