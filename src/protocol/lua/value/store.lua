-- Writes or deletes a shared value if its lock is held, and releases the lock.
--
-- Replies with 'not_held', 'early', 'changed' or 'mutex', which change nothing, or with {'stored',
-- whether a deleted value existed, whether the lock is released}.
--
-- The value's key comes first, because a proxy routes by that one. If it keeps the lock on another
-- server, this then writes nothing, instead of a copy that no reader would find.
local key, lock = KEYS[1], KEYS[2]
-- These are omitted during a slot migration. The script then only writes.
local record, waiters, queue_key, wake = KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local owner, client = ARGV[1], ARGV[2]
-- The threads of a turn share the owner ID. These are the caller's place among them, and that of a
-- store that has to precede this one.
local place, after = tonumber(ARGV[3]), tonumber(ARGV[4])
local releases = ARGV[5] == '1'
-- The SHA-1 of what an update has read. `set` and `remove` have read nothing.
local digest = ARGV[6] ~= 'none' and ARGV[6]
-- From this time on, a value that is gone has expired. Before then, somebody has deleted it.
local expires_at_ms = tonumber(ARGV[7])
-- The new value is `middle`, between this many bytes of each end of the old one. These and the
-- options of SET are omitted to delete the key.
local prefix_length, middle, suffix_length = tonumber(ARGV[8]), ARGV[9], tonumber(ARGV[10])
local FIRST_OPTION = 11

-- The record's field `receipts` has a *receipt* for each client's latest write, newest first.
-- Without it, a request that is resent after a stall could not tell its own release from a lost
-- lock. A receipt is a space, the client's ID, the end of the owner ID, the place in two digits,
-- and then '+', or '-' if there was nothing to delete.
local MAX_RECEIPTS = 128
local turn = ' ' .. client .. string.sub(owner, -15)
local receipt_length = #turn + 3

local value = redis.call('GET', lock)
local past = record and redis.call('HMGET', record, 'receipts', 'fencing') or {}
local receipts = past[1] or ''
local own_at = string.find(receipts, ' ' .. client, 1, true)
local own = own_at and string.sub(receipts, own_at, own_at + receipt_length - 1)
local latest = own and string.sub(own, 1, #turn) == turn and tonumber(string.sub(own, -3, -2))
if latest and latest >= place then
  -- This is a retry. Write anyway, so that WAIT covers the first attempt.
  redis.call('PEXPIRE', record, string.format('%.0f', math.max(redis.call('PTTL', record), 1)))
  return {'stored', string.sub(own, -1) == '+' and 1 or 0, value == owner and 0 or 1}
end
if value ~= owner then
  return 'not_held'
end
if after and after ~= latest then
  return 'early'
end

-- An update has read at most 16 KiB, so one more byte shows that the value has grown.
local old = redis.pcall('GETRANGE', key, '0', digest and '16384' or '63')
if type(old) == 'table' and not string.find(old.err, '^WRONGTYPE') then
  return old
elseif digest then
  local is_same = type(old) == 'string' and redis.sha1hex(old) == digest
  if old == '' and redis.call('EXISTS', key) == 0 then
    local time = expires_at_ms and redis.call('TIME')
    local has_expired = time and time[1] * 1000 + time[2] / 1000 >= expires_at_ms
    -- An edit needs the old value, unless it is skipped without one.
    local is_whole = prefix_length + suffix_length == 0 or ARGV[#ARGV] == 'XX'
    is_same = digest == '' or (has_expired and is_whole)
  end
  if not is_same then
    return 'changed'
  end
elseif type(old) == 'string' and #old >= 32 and #old <= 45 then
  -- Anything else may be overwritten, but a mutex of the same name would use this key too.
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
if middle then
  local new = middle
  if prefix_length + suffix_length > 0 then
    new = string.sub(old, 1, prefix_length) .. middle .. string.sub(old, #old - suffix_length + 1)
  end
  redis.call('SET', key, new, (table.unpack or unpack)(ARGV, FIRST_OPTION))
else
  existed = redis.call('DEL', key)
end

if not record then
  return {'stored', existed, 0}
end

-- Redis does not undo a script that fails, so an error from here on must not hide the write.
local is_ok, is_released = pcall(function()
  -- The new receipt replaces the client's own, or else the oldest of a full list.
  local replaced_at = own_at or (MAX_RECEIPTS - 1) * receipt_length + 1
  local newer = string.sub(receipts, 1, replaced_at - 1)
  local older = string.sub(receipts, replaced_at + receipt_length)
  local receipt = turn .. string.sub('0' .. ARGV[3], -2) .. (existed == 1 and '+' or '-')
  redis.call('HSET', record, 'receipts', receipt .. newer .. older)
  local is_uncontended = releases and redis.call('EXISTS', queue_key) == 0
  return is_uncontended and release_uncontended(lock, record, past[2])
end)
if not is_ok or is_released or not releases then
  return {'stored', existed, is_ok and is_released and 1 or 0}
end
