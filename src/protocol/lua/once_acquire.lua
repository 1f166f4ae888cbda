-- Begins a run of a job, unless a completion satisfies the caller.
-- KEYS   lock, record, waiters, queue, completion, history, [quarantine marker]
-- ARGV   1-4 as for acquire.lua; the occurrence and its successor (Unix ms, or ''); when the caller
--        first found the lock busy (Unix microseconds, or ''); history retention (ms);
--        [quarantine (ms)]
-- reply  as for acquire.lua, plus the server's time if busy; or
--        {2} if completed; {-3, ms} if the occurrence is ahead; {-4, ms} if it was missed;
--        {-5} if the job has a schedule and the caller does not
--#include once_completion.lua
local history, MAX_SKEW, MAX_HISTORY = KEYS[6], 60000, 20
local occurrence, successor, queued_at = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7])
local function acquire()
  --#include acquire.lua
end
local function leave()
  --#include leave.lua
end

if occurrence and occurrence - now > MAX_SKEW then
  return {-3, occurrence - now}
end
-- Without an occurrence, the caller would mistake an earlier night's completion for tonight's.
if not occurrence and stored_occurrence >= 0 then
  leave()
  return {-5}
end
local is_done
if occurrence then
  is_done = stored_occurrence >= occurrence
else
  is_done = expires_in > 0 or queued_at and completed_at >= queued_at
end
if is_done then
  leave()
  return {2}
elseif successor and now - successor > MAX_SKEW then
  return {-4, now - successor}
end

local reply = acquire()
if reply[1] == 0 then
  reply[6] = now_us
elseif reply[1] == 1 then
  -- An entry is 'STATUS END OCCURRENCE FENCING OWNER IDENTITY'. One spare survives a rollback.
  redis.call('HDEL', history, ARGV[1])                     -- a retry must not evict a second entry
  local entries, oldest, oldest_token = redis.call('HGETALL', history), nil, math.huge
  for i = 1, #entries, 2 do
    local token = tonumber(string.match(entries[i + 1], '^%S+ %S+ %S+ (%d+)') or 0)
    if token < oldest_token then
      oldest, oldest_token = entries[i], token
    end
  end
  if #entries / 2 > MAX_HISTORY then
    redis.call('HDEL', history, oldest)
  end
  local holder = string.format('%.0f ', reply[2]) .. ARGV[1] .. ' ' .. ARGV[3]
  local entry = 'running - ' .. (occurrence and ARGV[5] or '-') .. ' ' .. holder
  redis.call('HSET', history, ARGV[1], entry)
  redis.call('PEXPIRE', history, math.max(ARGV[2] + ARGV[8], redis.call('PTTL', history)))
end
return reply
