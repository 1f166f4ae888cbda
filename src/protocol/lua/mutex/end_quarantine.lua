-- Ends a node's restart quarantine. Replies with 'ok', unless the node has no run ID.
local marker = KEYS[1]

-- Start over, with a quarantine that began in 1970.
local NO_QUARANTINE_MS, UNIX_EPOCH_US = 0, 0
-- Fail before the marker is gone if this user may not read the node's run ID.
redis.call('INFO', 'server')
redis.call('DEL', marker)
return check_quarantine(marker, NO_QUARANTINE_MS, UNIX_EPOCH_US) or 'ok'
