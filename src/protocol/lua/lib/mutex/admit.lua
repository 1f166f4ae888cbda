-- Grants a lock that is free, reserved for `owner`, or already granted to it by an earlier call.
-- `last_token` and `crash` are those of the record. Returns the reply of mutex/acquire.lua.
local function admit(lock, record, waiters, queue_key, wake, value, owner, ttl_ms, identity,
    contact, last_token, crash)
  local entry = identity .. ' term=' .. ttl_ms
  local token = grant(lock, record, value, owner, ttl_ms, entry, last_token, clock_us())
  if value then
    if contact and string.find(contact, ' blocks=', 1, true) then
      -- The handoff pushed a wakeup, which remains if the caller was not blocked at the time. It
      -- would end the next waiter's block at once, and run its claim while the lock is held.
      redis.call('DEL', wake)
    end
    alert_head(waiters, queue_key, wake, ttl_ms)
  end
  if crash then
    return {'granted', token, crash}
  end
  return {'granted', token}
end
