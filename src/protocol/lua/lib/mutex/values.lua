-- An exclusive lock, which consists of the queue and two more keys:
--
-- lock    string: the holder's owner ID, or an owner ID with one of the prefixes below
-- record  hash: `fencing` (the latest token), and the entries `holder` and `crashed`. `read_record`
--         adds the token to `holder`.

local RESERVED_PREFIX = 'reserved '
local COOLDOWN_PREFIX = 'cooldown '
-- The cooldown that protects a forgotten holder. It belongs to nobody, because a release takes its
-- own cooldown as proof that it had held the lock.
local PROTECTIVE_COOLDOWN = 'cooldown 00000000000000000000000000000000'

local function has_prefix(value, prefix)
  return string.sub(value, 1, #prefix) == prefix
end
