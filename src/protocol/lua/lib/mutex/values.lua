-- An exclusive lock, which consists of the queue and two more keys:
--
-- lock    string: the holder's owner ID, or an owner ID with one of the prefixes below
-- record  hash: `fencing` (the latest token), and the entries `holder` and `crashed`. `read_record`
--         adds the token to `holder`.

local RESERVED_PREFIX = 'reserved '
local COOLDOWN_PREFIX = 'cooldown '
