-- Renews the lease of an exclusive lock.
-- KEYS   lock, [record] (omitted during a slot migration, when it may be on another node)
-- ARGV   owner ID, TTL (ms)
-- reply  1 renewed; 0 the caller does not hold the lock
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
if KEYS[2] then
  redis.call('PEXPIRE', KEYS[2], ARGV[2] + 604800000)      -- a week longer than the lease
end
-- Always write, so that WAIT covers a retry too.
redis.call('PEXPIRE', KEYS[1], math.max(tonumber(ARGV[2]), redis.call('PTTL', KEYS[1])))
return 1
