-- The part of a release that updates the history, for a slot migration. Takes the arguments of
-- job/release.lua, and always replies with 'held'.
local history = KEYS[1]
local owner = ARGV[1]
local outcome = ARGV[4]
local retention_ms = tonumber(ARGV[7]) -- only if the run succeeded

end_attempt(history, owner, outcome, retention_ms)
return 'held'
