-- Deletes the completion of one run. Replies with the number of completions deleted, which is 0 if
-- it has already been deleted or replaced.
local key = KEYS[1]
local token = ARGV[1]

if field(redis.call('HGET', key, 'holder'), 'token') ~= token then
  return 0
end
return redis.call('DEL', key)
