-- Continues release.lua in every case that its fast path does not handle. These files are parts of
-- one script, so this one uses the keys that release.lua names, and its `owner` and `value`.
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

if value == owner then
  return release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
end
