-- Replies with {the server's time (Unix microseconds), the attempts of a job, its completion, the
-- PTTL of its lock}.
--
-- The attempts are in no particular order, and each has an `outcome`. The completion is nil, or
-- {holder, occurrence or nil, next occurrence or nil, ms left or nil if it is permanent, when it
-- completed (Unix us)}.
local lock, history, completion_key = KEYS[1], KEYS[2], KEYS[3]

local current_owner = redis.call('GET', lock)
local attempts = redis.call('HGETALL', history)
local reply = {}
for i = 1, #attempts, 2 do
  local owner, attempt = attempts[i], attempts[i + 1]
  if has_ended(attempt) then
    reply[#reply + 1] = attempt
  elseif owner == current_owner then
    reply[#reply + 1] = attempt .. ' outcome=running'
  else
    reply[#reply + 1] = attempt .. ' outcome=abandoned'
  end
end
local now_us = clock_us()
local stored = read_completion(completion_key, math.floor(now_us / 1000))
local completion = false
if stored then
  local left_ms = not stored.is_permanent and stored.left_ms
  completion = {
    stored.holder,
    stored.occurrence_ms or false,
    stored.next_occurrence_ms or false,
    left_ms,
    stored.completed_us,
  }
end
return {now_us, reply, completion, redis.call('PTTL', lock)}
