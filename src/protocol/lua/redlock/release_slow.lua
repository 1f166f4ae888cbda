-- Continues release.lua in every case that its fast path does not handle. Both files are parts of
-- one script, so this one uses the keys that release.lua names, and its `owner`, `token` and
-- `value`.
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0

if value == COOLDOWN_PREFIX .. owner then
  -- This is a retry, and the first request has started the cooldown.
  return 'held'
end

local has_vote = attempt_of(value, owner) ~= nil
local queue = open_queue(waiters, queue_key, wake)
if not has_vote then
  -- Delete first: Redis allows that when out of memory, and then the writes that follow.
  leave_queue(queue, owner)
end

-- A holder needs only a quorum, so its requests can reach a distant node after its successor's:
--
-- 1. A acquires and releases the lock on the other nodes.
-- 2. B acquires it with this node's vote, and fails. Its release stores `crashed` and `revoked`.
-- 3. A's request for a vote arrives and is granted, and then its release arrives.
--
-- A has not repaired B's work, so it must leave B's crash in place. The next holder's quorum may
-- have no other node in common with B's.
local unrepaired = crash
local stored_crash = redis.call('HGET', record, 'crashed')
if stored_crash and token_in(redis.call('HGET', record, 'revoked')) > tonumber(token) then
  unrepaired = stored_crash
end

-- If the vote has expired, record the ending anyway unless somebody has had a vote since.
local was_last_holder = has_vote or had_last_vote(record, owner)
if was_last_holder then
  record_ending(record, unrepaired)
end
-- Either entry makes restore.lua refuse this holder. A node that lacks the vote needs it most,
-- because it is the one that the holder asks. `released` also refutes the crash that a node will
-- report if it misses this release, so only a clean release may write it.
record_latest(record, crash and 'revoked' or 'released', owner, token)
if was_last_holder then
  retain_record(record, unrepaired, cooldown_ms, REDLOCK_RETENTION_MS)
elseif redis.call('PTTL', record) < tonumber(REDLOCK_RETENTION_MS) then
  -- The entry may have created the record. A longer expiry belongs to another holder or its crash.
  redis.call('PEXPIRE', record, REDLOCK_RETENTION_MS)
end

if has_vote and cooldown_ms > 0 then
  redis.call('SET', lock, COOLDOWN_PREFIX .. owner, 'PX', format_integer(cooldown_ms))
  queue.notify_head()
elseif has_vote or is_unclaimed(value) then
  reserve(lock, queue, value)
end
return has_vote and 'held' or 'not_held'
