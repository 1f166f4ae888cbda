-- Replies with {the server's time (Unix microseconds), the attempts of a job}. The attempts are in
-- no particular order, and each has an `outcome`.
local lock, history = KEYS[1], KEYS[2]

local current_owner = redis.call('GET', lock)
local attempts, reply = redis.call('HGETALL', history), {}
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
return {clock_us(), reply}
