-- Asks for this node's vote. A refusal enqueues the caller if it has a `contact`, and a grant
-- dequeues it.
--
-- Replies with one of:
--   {'granted', fencing token, last crash or nil, last clean release or nil}
--   {'busy', ms left or -1, place in the queue, the lock's value, holder or nil, position or nil}
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local quarantine_marker = KEYS[6]
local owner = ARGV[1]
local ttl_ms = ARGV[2]
local identity = ARGV[3]
local quarantine_ms = ARGV[5]
local vote = owner .. '#' .. ARGV[6]
local ticket_us = tonumber(ARGV[7]) -- omitted until the first attempt has failed

-- With a coarse clock, the nodes usually issue the same token. The quarantine keeps tokens
-- increasing after data loss all the same.
local TOKEN_STEP_US = 10000

local refusal = check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end

local token_us = clock_us() - clock_us() % TOKEN_STEP_US
local value = redis.call('GET', lock)
local has_queue = redis.call('EXISTS', queue_key) == 1
local is_uncontended = not value and not has_queue and not ticket_us
if is_uncontended then
  local past = redis.call('HMGET', record, 'fencing', 'holder', 'crashed', 'released')
  -- A `holder` without a vote has expired. The slow path reports that, or an earlier crash.
  if not past[2] and not past[3] then
    local token = math.max(token_us, (tonumber(past[1]) or 0) + TOKEN_GAP)
    local holder = 'owner=' .. vote .. ' ' .. identity
    redis.call('SET', lock, vote, 'PX', ttl_ms)
    redis.call('HSET', record, 'fencing', format_integer(token), 'holder', holder)
    redis.call('PEXPIRE', record, format_integer(ttl_ms + CRASH_RETENTION_MS))
    return {'granted', token, false, past[4]}
  end
end
