-- Ends a run of a job: frees the lock, records the outcome and notifies the waiters.
-- KEYS   lock, record, waiters, queue, completion, history
-- ARGV   1-4 as for release.lua; the status for the history; and for a completion: the holder, the
--        occurrence (Unix ms, or ''), the retention (ms)
-- reply  1 recorded; 0 the caller does not hold the lock
local function release()
  --#include release.lua
end
local function record_attempt()
  --#include once_record_attempt.lua
end
local function store_completion()
  --#include once_store_completion.lua
end

local is_completion, entry = ARGV[6], redis.call('HGET', KEYS[6], ARGV[1])
local is_retry = entry and not string.find(entry, '^running')
-- A completion counts after the lease has expired if nobody has acquired the lock since.
local is_last_holder =
  string.find(redis.call('HGET', KEYS[2], 'holder') or '', ARGV[1] .. ' ', 1, true) == 1
if release() == 0 and not is_retry and not (is_completion and is_last_holder) then
  return 0
end
if is_completion and not is_retry then
  store_completion()
  local waiters = redis.call('HGETALL', KEYS[3])
  for i = 1, #waiters, 2 do
    redis.pcall('PUBLISH', string.match(waiters[i + 1], '^%S+ (%S+)'), waiters[i])
  end
end
return record_attempt()
