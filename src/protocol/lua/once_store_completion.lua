-- The part of once_release.lua that stores the completion. Runs alone during a slot migration.
-- KEYS   fifth or only: completion (see once_completion.lua)
-- ARGV   as for once_release.lua
-- reply  1
local key, time = KEYS[5] or KEYS[1], redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local old = redis.call('HMGET', key, 'holder', 'occurrence')
local function token(holder)
  return tonumber(string.match(holder or '', '^%d+') or 0)
end
local ttl = redis.call('PTTL', key)
-- Run alone, this is not protected by the lock, so a late copy must not replace a newer completion.
local is_new = old[1] ~= ARGV[6] and (KEYS[5] or token(ARGV[6]) > token(old[1]))
-- Never overwrite a later occurrence's completion.
local is_superseded = ARGV[7] ~= '' and tonumber(ARGV[7]) < tonumber(old[2] or 0)
if is_new and not is_superseded then
  local expires = math.floor(now_us / 1000) + ARGV[8]
  redis.call('HSET', key, 'holder', ARGV[6], 'completed', now_us, 'expires', expires)
  if ARGV[7] ~= '' then
    redis.call('HSET', key, 'occurrence', ARGV[7])
  end
  -- The extra minute, the lifetime of the queue, lets every waiter see the completion.
  ttl = math.max(ARGV[8] + 60000, old[2] and ttl or 0)
end
redis.call('PEXPIRE', key, ttl)
return 1
