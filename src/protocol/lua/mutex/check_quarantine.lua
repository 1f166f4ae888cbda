-- Replies with 'ok', or with the error that an acquire would get on this node.
local marker = KEYS[1]
local quarantine_ms = tonumber(ARGV[1])

return check_quarantine(marker, quarantine_ms, clock_us()) or 'ok'
