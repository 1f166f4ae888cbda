-- Returns the head of the queue, if that is not the `caller`, and a cooldown that ends in `left_ms`
-- would admit it before the caller polls again.
local function imminent_head(queue_key, caller, left_ms)
  local head = left_ms < POLL_INTERVAL_MS and redis.call('ZRANGE', queue_key, '0', '0')[1]
  return head ~= caller and head
end
