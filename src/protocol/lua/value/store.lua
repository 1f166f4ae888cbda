-- Writes or deletes shared values if all of their locks are held, and releases those.
--
-- Replies with 'not_held', 'early', 'changed' or 'mutex', which change nothing, or with {'stored',
-- whether a deleted value existed, whether the first lock is released}. For several values, that
-- also says whether all other locks are. A refusal that is about one of the others is an array, with
-- that value's index from 0.
--
-- Each value has six keys: its own, and then the lock, the record, the waiters, the queue and the
-- wake key. The last four are omitted during a slot migration. The script then only writes.
--
-- A value's key comes first, because a proxy routes by that one. If it keeps a lock on another
-- server, this then writes nothing, instead of a copy that no reader would find.
--
-- The arguments are the owner ID of each lock, the four below, and then seven for each value:
--
--   1     The SHA-1 of what an update has read. `set` and `remove` have read nothing.
--   2     When that expires, if the update may then go ahead. Only a single value has this.
--   3..7  The arguments of `write_edit`. They are omitted to delete the key, and 'keep' leaves it.
local count = math.ceil((#ARGV - 4) / 8)
local width = #KEYS / count
local record = width > 2 and KEYS[3]
local owner, client = ARGV[1], ARGV[count + 1]
-- The threads of a turn share the first owner ID. These are the caller's place among them, and that
-- of a store that has to precede this one.
local place, after = ARGV[count + 2], tonumber(ARGV[count + 3])
local releases = ARGV[count + 4] == '1'

-- The first record's field `receipts` has a *receipt* for each client's latest write, newest first.
-- Without it, a request that is resent after a stall could not tell its own release from a lost
-- lock. A receipt is a space, the client's ID, the end of the owner ID, the place in two digits,
-- and then '+', or '-' if there was nothing to delete.
local MAX_RECEIPTS = 128
local turn = ' ' .. client .. string.sub(owner, -15)
local receipt_length = #turn + 3

local value = redis.call('GET', KEYS[2])
local held, lost = 0, nil
for i = count - 1, 1, -1 do
  if redis.call('GET', KEYS[width * i + 2]) == ARGV[i + 1] then
    held = held + 1
  else
    lost = i
  end
end

local past = record and redis.call('HMGET', record, 'receipts', 'fencing') or {}
local receipts = past[1] or ''
local own_at = string.find(receipts, ' ' .. client, 1, true)
local own = own_at and string.sub(receipts, own_at, own_at + receipt_length - 1)
local latest = own and string.sub(own, 1, #turn) == turn and tonumber(string.sub(own, -3, -2))
if latest and latest >= tonumber(place) then
  -- This is a retry. Write anyway, so that WAIT covers the first attempt.
  redis.call('PEXPIRE', record, string.format('%.0f', math.max(redis.call('PTTL', record), 1)))
  local are_others_released = count > 1 and (held == 0 and 1 or 0) or nil
  local existed = string.sub(own, -1) == '+' and 1 or 0
  return {'stored', existed, value == owner and 0 or 1, are_others_released}
end
if value ~= owner then
  return 'not_held'
end
if after and after ~= latest then
  return 'early'
end
if lost then
  return {'not_held', lost}
end

local olds = {}
for i = 0, count - 1 do
  local key, at = KEYS[width * i + 1], count + 4 + 7 * i
  local old = ''
  if ARGV[at + 1] and ARGV[at + 1] ~= 'none' then
    -- This script is only for an update that has read at most 16 KiB.
    old = read_unchanged(key, ARGV[at + 1], tonumber(ARGV[at + 2]), '16384')
    if not old then
      return i == 0 and 'changed' or {'changed', i}
    end
  else
    -- Anything else may be overwritten, but a mutex of the same name would use this key too.
    -- `is_mutex_value` in reply.rs must agree. A number with 32 digits would pass for an owner ID.
    local text = redis.pcall('GETRANGE', key, '0', '63')
    if type(text) == 'table' and not string.find(text.err, '^WRONGTYPE') then
      return text
    elseif type(text) == 'string' and #text >= 32 and #text <= 45 then
      local id = string.match(text, '^reserved (.*)') or string.match(text, '^cooldown (.*)') or text
      if #id == 36 then
        id = string.gsub(id, '%-', '')
      end
      local is_mutex_value = #id == 32 and not string.find(id, '%X') and string.find(text, '%D')
      if is_mutex_value and redis.call('PTTL', key) >= 0 then
        return 'mutex'
      end
    end
  end
  olds[i + 1] = old
end

-- These must be the first writes. A server that is out of memory then rejects all of them or none.
local existed = 1
for i = 0, count - 1 do
  local key, at = KEYS[width * i + 1], count + 4 + 7 * i
  local prefix_length = tonumber(ARGV[at + 3])
  if prefix_length then
    local middle, suffix_length = ARGV[at + 4], tonumber(ARGV[at + 5])
    local option, argument = ARGV[at + 6], ARGV[at + 7]
    -- Only a single value can have expired, so nothing has been written if this fails.
    if not write_edit(key, olds[i + 1], prefix_length, middle, suffix_length, option, argument) then
      return 'changed'
    end
  elseif ARGV[at + 3] ~= 'keep' then
    existed = redis.call('DEL', key)
  end
end

local reply = {'stored', existed, 0, count > 1 and 0 or nil}
if not record then
  return reply
end

-- The indexes of the locks whose release needs the slow path.
local contended
-- Redis does not undo a script that fails, so an error from here on must not hide the writes.
local is_ok = pcall(function()
  -- The new receipt replaces the client's own, or else the oldest of a full list.
  local replaced_at = own_at or (MAX_RECEIPTS - 1) * receipt_length + 1
  local newer = string.sub(receipts, 1, replaced_at - 1)
  local older = string.sub(receipts, replaced_at + receipt_length)
  local receipt = turn .. string.sub('0' .. place, -2) .. (existed == 1 and '+' or '-')
  redis.call('HSET', record, 'receipts', receipt .. newer .. older)
  for i = releases and 0 or 1, count - 1 do
    local lock, lock_record = KEYS[6 * i + 2], KEYS[6 * i + 3]
    local token = i == 0 and past[2] or redis.call('HGET', lock_record, 'fencing')
    local is_uncontended = redis.call('EXISTS', KEYS[6 * i + 5]) == 0
    if not (is_uncontended and release_uncontended(lock, lock_record, token)) then
      contended = contended or {}
      contended[#contended + 1] = i
    end
  end
end)
if not is_ok then
  return reply
end
reply[3], reply[4] = releases and 1 or 0, reply[4] and 1
if not contended then
  return reply
end
