-- Shortens the lease of an exclusive lock. Replies with 'held' or 'not_held'.
--
-- The record keeps its holder, so the next one learns of a crash.
local lock = KEYS[1]
local owner = ARGV[1]
local ttl_ms = ARGV[2]

if redis.call('GET', lock) ~= owner then
  return 'not_held'
end
if redis.call('PTTL', lock) > tonumber(ttl_ms) then
  redis.call('PEXPIRE', lock, ttl_ms)
end
return 'held'
