-- Replies with {holder, occurrence or nil, ms left, when it completed (Unix microseconds)} for the
-- completion of a job, or with nil.
local key = KEYS[1]

local completion = read_completion(key, math.floor(clock_us() / 1000))
if not completion then
  return false
end
return {completion.holder, completion.occurrence_ms or false, completion.left_ms,
  completion.completed_us}
