-- Acquires an exclusive lock, or joins its queue if there is a `contact`. `value` is the lock's
-- current value, as `protect_if_forgotten` has left it for the sighting `seen`. Returns the reply
-- of mutex/acquire.lua.
local function acquire(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity,
    contact, seen)
  local last_token, holder, crash = read_record(record)
  if not value then
    if holder then
      -- A release would have removed the holder from the record, so its lease has expired.
      crash = record_expiry(record, holder)
      holder = false
    end
    -- A lock that expires is not handed off, so it can be free while others are waiting. Hand it
    -- off now, or a newcomer would overtake them. The first waiter may be the caller.
    value = hand_off(lock, waiters, queue_key, wake)
    if has_work_left then
      -- A live waiter may be behind the remaining dead ones.
      return {'again'}
    end
  end

  if value and value ~= owner and value ~= RESERVED_PREFIX .. owner then
    -- Read the clock first, so that a sighting never overstates the expiry.
    clock_us()
    local left_ms = redis.call('PTTL', lock)
    local place = enqueue(waiters, queue_key, owner, identity, contact)
    local sighting = sight(record, queue_key, owner, value, left_ms, last_token, holder, seen, ttl_ms)
    return {'busy', left_ms, place, value, holder, false, sighting}
  end

  return admit(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity, contact,
    last_token, crash)
end
