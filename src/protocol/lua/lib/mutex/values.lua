-- An exclusive lock, which consists of the queue and two more keys:
--
-- lock    string: the holder's owner ID, or an owner ID with one of the prefixes below
-- record  hash: `fencing` (the latest token), and the entries `holder` and `crashed`. `holder` has
--         no token of its own, because Redlock may raise `fencing` after the grant.

local RESERVED_PREFIX = 'reserved '
local COOLDOWN_PREFIX = 'cooldown '
