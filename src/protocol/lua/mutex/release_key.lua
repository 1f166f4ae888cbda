-- The second half of a release during a slot migration. Waiters find the lock by polling.
-- Replies with 'held' or 'not_held'.
local lock = KEYS[1]
local owner = ARGV[1]
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

local value = redis.call('GET', lock)
if value == COOLDOWN_PREFIX .. owner then
  -- This is a retry. Write anyway, so that WAIT covers the first attempt.
  redis.call('PEXPIRE', lock, format_integer(redis.call('PTTL', lock)))
  return 'held'
end
if value ~= owner then
  return 'not_held'
end
-- This deletes the key if there is no cooldown. Otherwise it lets the SET through on a server that
-- is out of memory. A DEL would not do, because a migrating node refuses a key that it lacks.
redis.call('PEXPIRE', lock, format_integer(cooldown_ms))
if cooldown_ms > 0 then
  redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', format_integer(cooldown_ms))
end
return 'held'
