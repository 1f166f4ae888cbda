-- Formats a number as an integer. Lua 5.1's own conversion keeps only 14 digits.
local function format_integer(number)
  return string.format('%.0f', number)
end
