-- The part of a release that stores the completion, for a slot migration. Takes the arguments of
-- job/release.lua, and always replies with 'held'.
local key = KEYS[1]
local completion = {
  holder = ARGV[5],
  occurrence_ms = tonumber(optional(ARGV[6])),
  retention_ms = tonumber(ARGV[7]),
  is_permanent = optional(ARGV[8]) ~= nil,
  next_occurrence_ms = tonumber(ARGV[9]),
  crontab = optional(ARGV[10]),
}

local now_us = clock_us()
local old = read_completion(key, math.floor(now_us / 1000))
-- This script cannot check the lock. If it is delayed until a later run has completed the job, only
-- the fencing tokens keep it from replacing that run's completion.
if not old or old.token < tonumber(field(completion.holder, 'token')) then
  store_completion(key, old, completion, now_us)
end
-- Write even on a retry, so that WAIT covers the first request.
redis.call('HSET', key, 'holder', redis.call('HGET', key, 'holder'))
return 'held'
