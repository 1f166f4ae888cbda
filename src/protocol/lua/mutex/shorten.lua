-- Shortens the lease of an exclusive lock. Replies with 'held' or 'not_held'.
--
-- The record keeps its holder, so the next one learns of a crash. The holder loses its `term`, or a
-- waiter would conclude that the server has forgotten the lease.
local lock, record = KEYS[1], KEYS[2]
local owner = ARGV[1]
local ttl_ms = ARGV[2]

local value = redis.call('GET', lock)
-- The cooldown of a forgotten holder stands in for its lease.
local is_protected = value == PROTECTIVE_COOLDOWN
  and field(redis.call('HGET', record, 'holder'), 'owner') == owner
if value ~= owner and not is_protected then
  return 'not_held'
end
if redis.call('PTTL', lock) > tonumber(ttl_ms) then
  redis.call('PEXPIRE', lock, ttl_ms)
  local holder = redis.call('HGET', record, 'holder')
  if holder then
    redis.call('HSET', record, 'holder', (string.gsub(holder, ' term=%d+', '')))
  end
end
return is_protected and 'not_held' or 'held'
