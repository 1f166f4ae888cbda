-- Writes shared values that are too long for store.lua, in a transaction that checks their locks.
--
-- Takes the key of each value, and its seven arguments as in that script. Replies with the index of
-- a value that has changed, from 0, or with nil once all are written.
local olds = {}
for i, key in ipairs(KEYS) do
  local at = 7 * (i - 1)
  -- An update has read at most 64 MiB.
  olds[i] = read_unchanged(key, ARGV[at + 1], tonumber(ARGV[at + 2]), '67108864')
  if not olds[i] then
    return i - 1
  end
end

for i, key in ipairs(KEYS) do
  local at = 7 * (i - 1)
  local prefix_length, suffix_length = tonumber(ARGV[at + 3]), tonumber(ARGV[at + 5])
  local middle, option, argument = ARGV[at + 4], ARGV[at + 6], ARGV[at + 7]
  if prefix_length
      and not write_edit(key, olds[i], prefix_length, middle, suffix_length, option, argument) then
    return i - 1
  end
end
return false
