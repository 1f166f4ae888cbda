-- Returns the latest fencing token and the entries for the holder, the last crash and the last
-- clean release. Each is false if it is absent.
local function read_record(record)
  local fields = redis.call('HMGET', record, 'fencing', 'holder', 'crashed', 'released')
  local token, holder = fields[1], fields[2]
  if holder then
    -- A restored vote has a token of its own, which comes first and therefore applies.
    holder = holder .. ' token=' .. (token or '0')
  end
  return token, holder, fields[3], fields[4]
end

-- Records that a holder's lease has ended without a release, and returns the crash.
local function record_expiry(record, holder)
  local crash = 'cause=expired ' .. holder
  -- Delete last, so that an acquire on a server that is out of memory fails here.
  redis.call('HSET', record, 'crashed', crash)
  redis.call('HDEL', record, 'holder')
  return crash
end
