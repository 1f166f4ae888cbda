-- Acquires an exclusive lock or joins its queue. Waiters poll by repeating this call.
--
-- Replies with one of:
--   {'granted', fencing token, last crash or nil}, to which lib/value/read.lua may append
--   {'busy', ms left or -1 without a TTL, place in the queue, the lock's value, holder or nil, nil,
--    sighting or nil}
--   {'again'}
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local owner = ARGV[1]
local ttl_ms = ARGV[2]
local identity = ARGV[3]
local sighting = ARGV[6] ~= 'none' and ARGV[6] -- omitted until the caller has seen a holder
local max_length = ARGV[7] -- only for a shared value, which then comes with the grant
local value_key = max_length and KEYS[6]
local quarantine_marker = KEYS[value_key and 7 or 6] -- only with a quarantine

-- Always call GET: a user whose ACL denies it could neither renew nor release the lock.
local value = redis.call('GET', lock)
local is_uncontended = not value and not sighting and not quarantine_marker
  and redis.call('EXISTS', queue_key) == 0
if is_uncontended then
  local past = redis.call('HMGET', record, 'fencing', 'holder', 'crashed')
  local time = redis.call('TIME')
  local token = time[1] * 1000000 + time[2]
  -- The slow path handles a `holder` that has expired, an earlier crash, and a clock that is not
  -- far enough past the last token.
  if not past[2] and not past[3] and token >= (tonumber(past[1]) or 0) + TOKEN_GAP then
    -- Joining the digits is much cheaper than formatting the number. TIME returns the microseconds
    -- without leading zeros, so they are padded to six digits.
    local digits = time[1] .. string.sub('00000' .. time[2], -6)
    local holder = 'owner=' .. owner .. ' ' .. identity .. ' term=' .. ttl_ms
    redis.call('SET', lock, owner, 'PX', ttl_ms)
    redis.call('HSET', record, 'fencing', digits, 'holder', holder)
    redis.call('PEXPIRE', record, string.format('%.0f', ttl_ms + CRASH_RETENTION_MS))
    return with_value({'granted', token}, value_key, max_length)
  end
end
