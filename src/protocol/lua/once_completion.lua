-- Reads the completion of a job, a hash in KEYS[5] with these fields:
-- holder      'FENCING OWNER IDENTITY' of the run that completed
-- occurrence  the latest completed occurrence (Unix ms), if there was a schedule
-- completed   Unix microseconds
-- expires     Unix ms. The key lives longer, for queued waiters and for the occurrence.
local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now = math.floor(now_us / 1000)
local completion = redis.call('HMGET', KEYS[5], 'holder', 'occurrence', 'completed', 'expires')
local stored_occurrence, completed_at = tonumber(completion[2] or -1), tonumber(completion[3] or 0)
local expires_in = math.max((completion[4] or 0) - now, 0)
