-- Atomically downgrades a writer to a reader with the same fencing token and expiry.
-- Replies with 'held' or 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2], waiters = KEYS[3], queue = KEYS[4]}
local writer, reader = ARGV[1], ARGV[2]
local reader_entry = ARGV[3]

local state = load_state(keys)
-- On a retry, the reader already exists.
if not live_expiry_ms(state, reader) then
  local expiry_ms = live_expiry_ms(state, writer)
  if not expiry_ms then
    return 'not_held'
  end
  local term = field(redis.call('HGET', keys.record, 'holder:' .. writer), 'term')
  if term then
    reader_entry = reader_entry .. ' term=' .. term
  end
  remove_lease(state, writer)
  redis.call('HDEL', keys.record, 'crashed', 'holder:' .. writer)
  add_lease(state, reader, expiry_ms)
  redis.call('HSET', keys.record, 'holder:' .. reader, reader_entry)
end
-- Always write, so that WAIT covers a retry too.
retain(state)
hand_off_permits(state)
return 'held'
