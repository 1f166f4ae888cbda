-- Restores the vote of a holder that this node has not granted, or no longer has. The holder counts
-- it only once a later renewal finds it. Replies with 'held' or 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local quarantine_marker = KEYS[6]
local vote = ARGV[1]
local left_ms = ARGV[2]
local identity = ARGV[3]
local token = ARGV[4]
local quarantine_ms = tonumber(ARGV[5])

local refusal = check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end

local value = redis.call('GET', lock)
if value == vote then
  return 'held'
end
-- The attempt that wins is an owner's last, so any other vote for the owner is an earlier one.
local owner = owner_of(vote)
if not is_unclaimed(value) and owner_of(value) ~= owner then
  return 'not_held'
end

-- Whether `entry` names this holder or a later one. A delayed request must neither undo
-- `force_unlock` nor hide that somebody else has held the lock in between.
local function ends_lease(entry)
  return field(entry, 'owner') == owner or token_in(entry) >= tonumber(token)
end

local _, holder, crash, released = read_record(record)
local revoked = redis.call('HGET', record, 'revoked')
if ends_lease(released) or ends_lease(revoked) then
  return 'not_held'
end

if holder and owner_of(field(holder, 'owner')) ~= owner then
  record_expiry(record, holder)
elseif owner_of(field(crash, 'owner')) == owner then
  -- Only the vote has expired, not the lease.
  redis.call('HDEL', record, 'crashed')
end
redis.call('SET', lock, vote, 'PX', left_ms)
redis.call('HSET', record, 'holder', 'token=' .. token .. ' owner=' .. vote .. ' ' .. identity)
raise_token(record, tonumber(token))
redis.call('PEXPIRE', record, format_integer(left_ms + CRASH_RETENTION_MS))
leave_queue(open_queue(waiters, queue_key, wake), wake, owner)
return 'held'
