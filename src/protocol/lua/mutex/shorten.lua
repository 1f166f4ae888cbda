-- Shortens the lease of an exclusive lock. Replies with 'held' or 'not_held'.
--
-- The record keeps its holder, so the next one learns of a crash. The holder loses its `term`, or a
-- waiter would conclude that the server has forgotten the lease.
local lock, record = KEYS[1], KEYS[2]
local owner = ARGV[1]
local ttl_ms = ARGV[2]

if redis.call('GET', lock) ~= owner then
  return 'not_held'
end
if redis.call('PTTL', lock) > tonumber(ttl_ms) then
  redis.call('PEXPIRE', lock, ttl_ms)
  local holder = redis.call('HGET', record, 'holder')
  if holder then
    redis.call('HSET', record, 'holder', (string.gsub(holder, ' term=%d+', '')))
  end
end
return 'held'
