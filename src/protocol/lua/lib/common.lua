-- The functions that nearly every script needs.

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
  -- A plain search is much cheaper than trying a pattern at every position.
  local _, start = string.find(' ' .. entry, ' ' .. name .. '=', 1, true)
  return start and string.match(entry, '^[^ ]*', start)
end

-- Formats a number for a command that needs an integer. Lua 5.1's own conversion keeps only 14
-- digits, and Redis 7.2.4 would pass a round number in scientific notation.
local function format_integer(number)
  -- '%d' is much cheaper than '%.0f', but takes only 32 bits on some servers.
  if number < 1e9 then
    return string.format('%d', number)
  end
  local low = math.fmod(number, 1e9)
  return string.format('%d%09d', (number - low) / 1e9, low)
end

-- Returns the server's Unix time in microseconds, which is read once per script.
local script_time, script_time_us
local function clock_us()
  if not script_time_us then
    script_time = redis.call('TIME')
    -- `tonumber` would parse each string twice.
    script_time_us = script_time[1] * 1000000 + script_time[2]
  end
  return script_time_us
end

-- Returns the same time as a string. Joining its digits is much cheaper than formatting the number.
local function clock_digits()
  clock_us()
  return script_time[1] .. string.sub('00000' .. script_time[2], -6)
end

-- Returns when a record expires (Unix ms), given when its last lease ends and its fencing token.
--
-- Without the record, the next token is just the time, so the record must last until the clock has
-- passed its token. The retention is then the margin for a clock that steps back later.
local function retained_until_ms(end_ms, token, retention_ms)
  return format_integer(math.ceil(math.max(end_ms, (tonumber(token) or 0) / 1000)) + retention_ms)
end
