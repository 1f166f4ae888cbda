-- Continues release.lua in every case that its fast path does not handle.
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

return release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
