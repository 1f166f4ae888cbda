-- Redis serves nobody else while a script runs, so work on many entries is done in bounded steps.

local STEP = 500
-- Set when a step has left work for a later script. A refusal would then be premature.
local has_work_left = false

-- Calls `command` with `key` and each of `arguments`, of which there must be at least one.
local function call_with(command, key, arguments)
  -- Lua 5.4 has moved `unpack`.
  return redis.call(command, key, (table.unpack or unpack)(arguments))
end
