-- How long a BLPOP can delay a claim. Nothing would end it if a lease or a cooldown ended
-- meanwhile, so a waiter is invited only if all of them last longer.
local MAX_BLOCK_MS = 1100

-- Tells a waiter to send its claim in advance, if it has announced one. This grants nothing.
-- Returns a false value if the waiter never blocks.
local function invite(waiters, wake, owner)
  local waiter = redis.call('HGET', waiters, owner)
  local blocks = field(waiter, 'blocks')
  if blocks == 'shared' then
    -- An earlier waiter's element would end the block at once.
    redis.call('DEL', wake)
  end
  if blocks then
    redis.pcall('PUBLISH', field(waiter, 'channel'), 'next ' .. owner)
  end
  return blocks
end
