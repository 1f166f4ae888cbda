-- Prelude for counted locks, which also prunes expired leases. A RwLock is a semaphore with a
-- million permits, of which a reader takes one and a writer takes all. Owner IDs are prefixed with
-- their permit count, as in `3:9f...`.
-- leases sorted set: owner IDs scored by expiry (ms), and `used`, scored by the permits in use
-- record hash: `fencing`, `crashed`, `limit`, `pinned` (if set_permits chose the limit), and one
--        `holder:OWNER` field per holder, containing 'FENCING OWNER IDENTITY'
local leases, record, waiters, queue = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
--#include queue.lua
local HOUR, WEEK = 3600000, 604800000                      -- ms
local now = now_ms()
local limit = tonumber(redis.call('HGET', record, 'limit') or 0)
-- Retains both keys for a week after the last lease expires.
local function retain()
  local last = math.ceil(redis.call('ZRANGE', leases, -1, -1, 'WITHSCORES')[2] or now)
  redis.call('PEXPIREAT', leases, last + WEEK)
  redis.call('PEXPIREAT', record, last + WEEK)
end
local function permits(owner)
  return tonumber(string.match(owner, '^%d+'))
end
local function fits(owner)
  return (redis.call('ZSCORE', leases, 'used') or 0) + permits(owner) <= limit
end
local function grant(owner, ttl)
  redis.call('ZADD', leases, now + ttl, owner)
  redis.call('ZINCRBY', leases, permits(owner), 'used')
  retain()
end
-- Returns 1 if `owner` held permits (otherwise 0), and whether it was the last holder.
local function release_permits(owner)
  local had = redis.call('ZREM', leases, owner)
  local is_last = had == 1 and redis.call('ZINCRBY', leases, -permits(owner), 'used') == '0'
  if is_last then
    redis.call('DEL', leases)
  end
  return had, is_last
end
-- Reclaims a holder's permits, and records a crash if it held all of them.
local function revoke(owner)
  local holder = redis.call('HGET', record, 'holder:' .. owner)
  redis.call('HDEL', record, 'holder:' .. owner)
  release_permits(owner)
  if holder and permits(owner) == limit then
    redis.call('HSET', record, 'crashed', 'expired ' .. holder)
  end
end
-- Holders remain in the record if their leases were evicted or deleted.
if limit > 0 and redis.call('EXISTS', leases) == 0 then
  local fields = redis.call('HGETALL', record)
  for i = 1, #fields, 2 do
    local owner = string.match(fields[i], '^holder:(%d+:.*)$')
    if owner then
      revoke(owner)
    end
  end
end
for _, owner in ipairs(redis.call('ZRANGEBYSCORE', leases, 1e12, now)) do
  revoke(owner)
end
-- Reserves the available permits for waiters in FIFO order, and notifies them.
local function hand_off()
  -- Bound the script's run time. The next call picks up any remaining waiters.
  for _ = 1, 100 do
    local owner, channel = first_waiter()
    if not owner or not fits(owner) then return end
    dequeue(owner)
    grant(owner, GRACE)
    redis.pcall('PUBLISH', channel, owner)
  end
end
