-- Forgets the runs of a job that the caller has seen: deletes their completion, and marks their
-- attempts as forgotten. Replies with 1 if that changed anything, and otherwise with 0.
local completion_key, history = KEYS[1], KEYS[2]
local completed_token = optional(ARGV[1])
local last_token = tonumber(ARGV[2])

-- This deletes nothing. A server that is out of memory accepts it, and then the writes below.
redis.call('HDEL', history, '')

local changed = 0
local holder = redis.call('HGET', completion_key, 'holder')
if holder and field(holder, 'token') == completed_token then
  changed = redis.call('DEL', completion_key)
end
local attempts = redis.call('HGETALL', history)
for i = 1, #attempts, 2 do
  local owner, attempt = attempts[i], attempts[i + 1]
  local token = tonumber(field(attempt, 'token')) or 0
  if token <= last_token and not field(attempt, 'forgotten') then
    redis.call('HSET', history, owner, attempt .. ' forgotten=1')
    changed = 1
  end
end
return changed
