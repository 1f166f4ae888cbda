-- The start of every script.

-- How long a record outlives its lock after a clean release: one hour.
local CLEAN_RETENTION_MS = 3600000
-- How long it outlives a lease that has crashed or still could: one week.
local CRASH_RETENTION_MS = 604800000

-- Returns an optional argument, or nil if the client omitted it.
local function optional(argument)
  if argument == 'none' then
    return nil
  end
  return argument
end

-- Returns the value of one field in an entry of the form 'name=value name=value', or nil.
local function field(entry, name)
  if not entry then
    return nil
  end
  return string.match(' ' .. entry, ' ' .. name .. '=([^ ]*)')
end

-- Returns the server's Unix time in microseconds.
local function clock_us()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000000 + tonumber(time[2])
end
