-- Lengthens a lease on a counted lock. Replies with 'held' or 'not_held'.
local keys = {leases = KEYS[1], record = KEYS[2]}
local owner = ARGV[1]
local ttl_ms = tonumber(ARGV[2])

local state = load_state(keys)
local expiry_ms = live_expiry_ms(state, owner)
-- A lease without a holder has been released and is in cooldown. A renewal that the release has
-- overtaken must not prolong that.
local fields = redis.call('HMGET', keys.record, 'holder:' .. owner, 'renewed', 'fencing')
if expiry_ms and fields[1] then
  -- Redis allows the first `retain` when out of memory, and then the writes that follow.
  retain(state)
  redis.call('ZADD', keys.leases, math.max(state.now_ms + ttl_ms, expiry_ms), owner)
  local renewed = math.max(clock_us(), tonumber(fields[2]) or 0)
  note_gap(keys.record, fields[3], fields[2], renewed)
  redis.call('HSET', keys.record, 'renewed', format_integer(renewed))
  retain(state)
  return 'held'
end
