-- Pins the limit of a semaphore, or unpins it if there is none. Replies with 'ok'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local limit = tonumber(optional(ARGV[1]))

local state = load_state(keys)
state.is_pinned = limit ~= nil
if limit then
  state.limit = limit
  redis.call('HSET', keys.record, 'limit', format_integer(limit), 'pinned', '1')
else
  redis.call('HDEL', keys.record, 'pinned')
end
retain(state)
hand_off_permits(state)
return 'ok'
