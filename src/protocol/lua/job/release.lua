-- Ends a run of a job: frees the lock, records the outcome and notifies the waiters.
-- Replies with 'held' if the outcome is recorded, or with 'not_held'.
local lock, record, waiters, queue_key, wake = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local completion_key, history = KEYS[6], KEYS[7]
local owner = ARGV[1]
local crash = optional(ARGV[2])
local cooldown_ms = tonumber(optional(ARGV[3])) or 0
local outcome = ARGV[4]
local completion = { -- empty unless the run succeeded
  holder = optional(ARGV[5]),
  occurrence_ms = tonumber(optional(ARGV[6])),
  retention_ms = tonumber(ARGV[7]),
  is_permanent = optional(ARGV[8]) ~= nil,
  next_occurrence_ms = tonumber(ARGV[9]),
  crontab = optional(ARGV[10]),
}

local has_succeeded = completion.holder ~= nil
-- If the reply to the first request was lost, its retry finds the lock released. It must still
-- reply with 'held', or the caller would report a recorded outcome as lost.
local is_retry = has_ended(redis.call('HGET', history, owner))
local value = redis.call('GET', lock)
if value ~= owner then
  value = recall_holder(record, value, owner, crash, decode_testimony(ARGV[11]))
end
-- A completion counts after the lease has expired if nobody has acquired the lock since. This must
-- be read before `release`, which removes the holder from the record.
local may_be_late = has_succeeded and is_last_holder(record, owner)
local ownership = release(lock, record, waiters, queue_key, wake, value, owner, crash, cooldown_ms)
local now_us = clock_us()
local old = has_succeeded and read_completion(completion_key, math.floor(now_us / 1000))
-- This identifies a retry even after later attempts have pushed it out of the history.
local is_stored = old and old.holder == completion.holder
-- A recalled holder is the last one only as far as the record knows, and a completion outlives that.
local is_superseded = old and old.token > (tonumber(field(completion.holder, 'token')) or 0)
local is_late = may_be_late and not is_superseded
if ownership == 'not_held' and not (is_retry or is_stored or is_late) then
  return 'not_held'
end

-- A retry stores nothing, or it would bring back a completion that has been forgotten since.
if has_succeeded and not is_retry then
  if not is_stored then
    store_completion(completion_key, old, completion, now_us)
  end
  -- The completion may end the wait of every waiter, not only that of the head. Those beyond a step
  -- find it with their next poll.
  local queue = open_queue(waiters, queue_key, wake)
  local owners = redis.call('ZRANGE', queue_key, '0', format_integer(STEP - 1))
  local entries = #owners > 0 and call_with('HMGET', waiters, owners) or {}
  for i, waiter in ipairs(entries) do
    if waiter then
      queue.notify(owners[i], waiter)
    end
  end
end
end_attempt(history, owner, outcome, completion.retention_ms)
return 'held'
