-- Returns the latest fencing token and the entries for the holder, the last crash and the last
-- clean release. Each is false if it is absent.
--
-- The holder's entry is returned with a `token` field. A grant stores none, because Redlock may
-- raise the token afterward, so this function appends the value of `fencing`.
--
-- redlock/restore.lua does store one, because `fencing` may be a contender's on that node. Such an
-- entry ends up with two `token` fields. That is cheaper than searching every entry for one, and it
-- is correct because readers take the first field of a name, which is the stored one.
local function read_record(record)
  local fields = redis.call('HMGET', record, 'fencing', 'holder', 'crashed', 'released')
  local token, holder = fields[1], fields[2]
  if holder then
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
