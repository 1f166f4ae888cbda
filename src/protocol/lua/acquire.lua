-- Acquires an exclusive lock or joins its queue. Waiters poll by repeating this call.
-- KEYS   lock, record, waiters, queue, [quarantine marker]
-- ARGV   owner ID, TTL (ms), identity, notification channel ('' to skip the queue), [quarantine
--        (ms)]
-- reply  granted: {1, fencing token, [previous crash, last clean release]}
--        busy: {0, ms left, 1 if head of the queue, lock value, 'FENCING OWNER IDENTITY' or nil}
--#include restart_quarantine.lua
local lock, record, waiters, queue = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local owner, ttl = ARGV[1], ARGV[2]
local fields = redis.call('HMGET', record, 'fencing', 'holder', 'crashed', 'released')
local fencing, holder, crashed = fields[1] or 0, fields[2], fields[3]
-- Always call GET: a user whose ACL denies it could neither renew nor release the lock.
local value = redis.call('GET', lock)
if not value and holder then                               -- the last lease expired
  crashed = 'expired ' .. fencing .. ' ' .. holder
  redis.call('HSET', record, 'crashed', crashed)
  redis.call('HDEL', record, 'holder')
  holder = false
end
if value ~= owner and (value or redis.call('EXISTS', queue) == 1) then
  --#include handoff.lua
  value = value or hand_off()                               -- the first waiter may be the caller
  if value and value ~= owner then
    local left = redis.call('PTTL', lock)
    if left == -1 then
      return {err = 'WRONGTYPE the key has no expiry'}
    end
    local is_head = ARGV[4] ~= '' and enqueue(owner, ARGV[4], ARGV[3]) or 0
    return {0, left, is_head, value, holder and fencing .. ' ' .. holder}
  end
end
-- The lock is free, reserved for the caller, or already granted to it by an earlier call.
local time = redis.call('TIME')
if value then
  -- Redis allows this write when out of memory, and then the ones that follow.
  redis.call('PEXPIRE', lock, ttl)
else
  redis.call('SET', lock, owner, 'PX', ttl)
end
-- Deriving tokens from the clock keeps them increasing across data loss and failover. The gap of 32
-- leaves room for local handoffs, each of which takes the next token.
if #KEYS == 5 then
  -- The fifth key is the quarantine marker. Round to 10 ms so that Redlock nodes usually issue the
  -- same token; the quarantine keeps tokens increasing after data loss.
  time[2] = time[2] - time[2] % 10000
end
fencing = math.max(time[1] * 1000000 + time[2], fencing + 32)
redis.call('HSET', record, 'fencing', fencing, 'holder', owner .. ' ' .. ARGV[3])
redis.call('PEXPIRE', record, ttl + 604800000)             -- a week longer than the lease
-- A short lease could expire before the head of the queue polls again.
if value and tonumber(ttl) < 1000 then
  --#include queue.lua
  notify_head()
end
if crashed or fields[4] then
  return {1, fencing, crashed, fields[4]}
end
return {1, fencing}
