-- Restores a holder's vote on a node that never granted it, or no longer has it. Replies with
-- an error during the quarantine, and otherwise with 'held' or 'not_held' for the vote.
--
-- A client holds a Redlock lock while a majority of the nodes store its vote, 'OWNER#ATTEMPT', in
-- the key `lock`. It asks for its missing votes so that it survives the next failure of a node, and
-- counts a restored vote once a later renewal finds it. A client whose lease has run out never
-- renews it again. A vote that is restored after that gives it nothing, and only keeps this node
-- from voting for others until the client's cleanup arrives or `left_ms` has passed.
--
-- The client believed that its lease was valid when it sent this request. That may be false by now,
-- because the request can be delayed for any length of time, and because a client learns of
-- `force_unlock` only from its next renewal. The node must therefore decide for itself. It uses the
-- hash `record`, which outlives the votes and has these fields:
--
-- fencing   the node's highest fencing token. A later holder has a higher token.
-- holder    the client that last got the vote, until it gives the vote back or is seen to expire
-- crashed   the last client whose vote expired or who crashed, to be reported to the next holder
-- released  the latest holder that released the lock cleanly
-- revoked   the latest holder that was force-unlocked, or whose release told the next holder
--           of a crash, such as a panic
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local quarantine_marker = KEYS[6]
local vote = ARGV[1]
local left_ms = ARGV[2] -- what was left of the lease when the request was sent
local identity = ARGV[3]
local token = ARGV[4] -- the holder's fencing token
local quarantine_ms = tonumber(ARGV[5])

-- A node that has restarted may have lost the vote and the record that the checks below rely on:
--
-- 1. An operator force-unlocks A. The node notes that in `revoked`, restarts, and forgets it.
-- 2. A asks for its vote, and the node sees no reason to refuse.
--
-- That vote could complete a majority for A again. The quarantine makes a restarted node refuse
-- until every lease from before the restart has had time to expire.
local refusal = check_quarantine(quarantine_marker, quarantine_ms, clock_us())
if refusal then
  return refusal
end

local value = redis.call('GET', lock)
if value == vote then
  -- The holder may have renewed this vote since it sent the request. Writing it again with the old
  -- `left_ms` would make it expire while the holder still counts on it.
  return 'held'
end

-- Never overwrite another client's vote, or a cooldown that keeps a released lock unavailable:
--
-- 1. A's request is delayed, and A's lease ends.
-- 2. B acquires the lock with a bare majority that includes this node.
-- 3. A's request arrives.
--
-- Replacing the vote would leave B without a majority while it still trusts its lease. Once A's
-- vote had gone again, a third client could acquire the lock too.
--
-- Two values are safe to replace. One is a reservation for a waiter, which `is_unclaimed` treats as
-- no value, because nobody counts it as a vote. The other is a vote for another attempt by the same
-- owner. The attempt that wins is an owner's last, so that vote is left over from a failed one.
local owner = owner_of(vote)
if not is_unclaimed(value) and owner_of(value) ~= owner then
  return 'not_held'
end

-- Whether `entry`, which is `released` or `revoked`, names this holder or a later one.
--
-- The token identifies a later holder. Suppose that A's votes are deleted, and that B acquires and
-- releases the lock before A's next renewal. If A got its votes back, that renewal would succeed,
-- and A would never learn that B had held the lock in between. B's entry can also replace one
-- that named A, so it has to stand for both.
--
-- The owner ID identifies this holder even if the entry has a lower token. `force_unlock` stores
-- the token that it read from the nodes, and it may have read them before the holder raised it.
--
-- A later holder whose lease expired is not detected, because it leaves neither entry. The node
-- cannot tell it from a contender that won only a minority of the votes and then died. This gap is
-- accepted, because B can acquire during A's lease only if nodes have lost votes that A counted on,
-- and the algorithm does not promise mutual exclusion then.
local function ends_lease(entry)
  return field(entry, 'owner') == owner or token_in(entry) >= tonumber(token)
end

local _, holder, crash, released = read_record(record)
local revoked = redis.call('HGET', record, 'revoked')
-- A free lock does not show that the lease is still valid:
--
-- 1. A sends this request, and it is delayed.
-- 2. A releases the lock (`released`), or an operator force-unlocks it (`revoked`).
-- 3. The request arrives, and finds the lock free.
--
-- After a release, nobody would remove the restored vote, so it would keep this node from voting
-- for others until it expired. After `force_unlock`, A could regain a majority and keep renewing
-- the lock that was taken from it.
if ends_lease(released) or ends_lease(revoked) then
  return 'not_held'
end

if holder and owner_of(field(holder, 'owner')) ~= owner then
  -- Another client's vote has expired here. Move its entry to `crashed` before it is overwritten.
  record_expiry(record, holder)
elseif owner_of(field(crash, 'owner')) == owner then
  -- This holder's vote expired here, and a contender's attempt recorded that as a crash. Only the
  -- vote has expired, not the lease, so the node must stop reporting a live holder as crashed.
  redis.call('HDEL', record, 'crashed')
end
redis.call('SET', lock, vote, 'PX', left_ms)
-- The entry gets a token of its own. Readers would otherwise use `fencing`, which can be higher if
-- this node has voted for a contender, and report this holder or its crash with the wrong token.
redis.call('HSET', record, 'holder', 'token=' .. token .. ' owner=' .. vote .. ' ' .. identity)
-- The node may never have stored this token. Without it, the next token that it issues would be
-- higher only if its clock had passed this one.
raise_token(record, tonumber(token))
redis.call('PEXPIRE', record, format_integer(left_ms + CRASH_RETENTION_MS))
-- If this node refused the winning attempt, it also put the holder in its queue of waiters.
leave_queue(open_queue(waiters, queue_key, wake), owner)
return 'held'
