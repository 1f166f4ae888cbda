-- Lengthens the lease of an exclusive lock. Replies with 'held' or 'not_held'.
local lock = KEYS[1]
local record = KEYS[2] -- omitted during a slot migration, when it may be on another node
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])

local value = redis.call('GET', lock)
if value == owner then
  -- A delayed renewal can arrive after a longer extension, so never shorten the lease. Write even
  -- if that changes nothing, so that WAIT covers a retry too.
  local left_ms = math.max(ttl_ms, redis.call('PTTL', lock))
  if record then
    redis.call('PEXPIRE', record, format_integer(left_ms + CRASH_RETENTION_MS))
  end
  redis.call('PEXPIRE', lock, format_integer(left_ms))
  return 'held'
end
