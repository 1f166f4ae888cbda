-- Raises a Redlock node's fencing token to the one that the quorum agreed on.
-- Replies with 'held' once the stored token is at least that high, or with 'not_held'.
local lock, record = KEYS[1], KEYS[2]
local vote = ARGV[1]
local token = tonumber(ARGV[2])

-- The vote proves that this node will issue the next holder's token after the raise. A node without
-- it may already have issued a lower one, so it must not count toward the quorum.
if redis.call('GET', lock) ~= vote then
  return 'not_held'
end
if raise_token(record, token) then
  redis.call('PEXPIRE', record, format_integer(redis.call('PTTL', lock) + CRASH_RETENTION_MS))
end
return 'held'
