-- Writes or deletes a shared value if its lock is held, and releases the lock.
--
-- Replies with 'not_held' or 'mutex', which change nothing, or with {'stored', whether a deleted
-- value existed, whether the lock is released}.
local lock, key = KEYS[1], KEYS[2]
-- These are omitted during a slot migration. The script then only writes.
local record, waiters, queue_key, wake = KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local owner = ARGV[1]
local FIRST_OF_SET = 2 -- from here on, the arguments of SET after the key, or none to delete it

-- The record's field `stored` has a *receipt* for each of the latest writes, newest first. Without
-- it, a request that is resent after a stall could not tell its own release from a lost lock. A
-- receipt is the end of an owner ID, and then '+', or '-' if there was nothing to delete.
local RECEIPT_ID_LENGTH = 15
local MAX_RECEIPTS = 32

local value = redis.call('GET', lock)
local past = record and redis.call('HMGET', record, 'stored', 'fencing') or {}
local receipts = past[1] or ''
local receipt_id = string.sub(owner, -RECEIPT_ID_LENGTH)
if value ~= owner then
  local sign = string.match(receipts, receipt_id .. '([+-])')
  if not sign then
    return 'not_held'
  end
  -- This is a retry. Write anyway, so that WAIT covers the first attempt.
  redis.call('PEXPIRE', record, string.format('%.0f', math.max(redis.call('PTTL', record), 1)))
  return {'stored', sign == '+' and 1 or 0, 1}
end

-- A mutex of the same name would use this key too. Data of another type may be overwritten.
local old = redis.pcall('GETRANGE', key, '0', '63')
if type(old) == 'table' then
  if not string.find(old.err, '^WRONGTYPE') then
    return old
  end
elseif #old >= 32 and #old <= 45 then
  -- `is_mutex_value` in reply.rs must agree. A number with 32 digits would pass for an owner ID.
  local id = string.match(old, '^reserved (.*)') or string.match(old, '^cooldown (.*)') or old
  if #id == 36 then
    id = string.gsub(id, '%-', '')
  end
  local is_mutex_value = #id == 32 and not string.find(id, '%X') and string.find(old, '%D')
  if is_mutex_value and redis.call('PTTL', key) >= 0 then
    return 'mutex'
  end
end

-- This must be the first write, so that a server that is out of memory rejects it.
local existed = 1
if ARGV[FIRST_OF_SET] then
  redis.call('SET', key, (table.unpack or unpack)(ARGV, FIRST_OF_SET))
else
  existed = redis.call('DEL', key)
end

if not record then
  return {'stored', existed, 0}
end

-- Redis does not undo a script that fails, so an error from here on must not hide the write.
local is_ok, is_released = pcall(function()
  receipts = receipt_id .. (existed == 1 and '+' or '-') .. receipts
  local max_length = MAX_RECEIPTS * (RECEIPT_ID_LENGTH + 1)
  redis.call('HSET', record, 'stored', string.sub(receipts, 1, max_length))
  local is_uncontended = redis.call('EXISTS', queue_key) == 0
  return is_uncontended and release_uncontended(lock, record, past[2])
end)
if not is_ok or is_released then
  return {'stored', existed, is_ok and 1 or 0}
end
