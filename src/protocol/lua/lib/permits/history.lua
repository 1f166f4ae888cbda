-- The record's entry `ended`, which is what a counted lock remembers in case of a loss of data.
--
-- Its field `gaps` lists the latest spans of tokens that the record has skipped, as in 'FROM-TO'. A
-- token that lies inside a *gap* was never in this record, so it proves a loss. The latest token
-- alone could not:
--
-- 1. A reader holds the lock, and a waiting writer has a sighting of it.
-- 2. The server restarts empty, or from an older snapshot.
-- 3. Another reader comes and goes, which leaves a later token than that of the sighting.
--
-- Each other field names a forgotten holder that has released. See recall.lua.

-- Returns the entry's gaps and its other fields.
local function split_history(ended)
  local before, gaps, after = string.match(ended or '', '^(.-)gaps=(%S*) ?(.*)$')
  return gaps or '', gaps and before .. after or ended or ''
end

local function write_history(record, gaps, endings)
  -- About 8 gaps and 20 holders. A gap that is cut short is empty.
  local MAX_GAPS_LENGTH, MAX_ENDINGS_LENGTH = 272, 1000
  gaps, endings = string.sub(gaps, 1, MAX_GAPS_LENGTH), string.sub(endings, 1, MAX_ENDINGS_LENGTH)
  redis.call('HSET', record, 'ended', 'gaps=' .. gaps .. ' ' .. endings)
end

-- Notes that the record is about to get `token`, given its `fencing` and `renewed`. This must not be
-- a script's first write.
--
-- No restart or failover takes less than a second. Shorter gaps are omitted, so that a busy lock
-- keeps the others for long enough that every waiter polls.
local function note_gap(record, fencing, renewed, token)
  local MIN_GAP_US = 1000000
  local previous = math.max(tonumber(fencing) or 0, tonumber(renewed) or 0)
  if token - previous >= MIN_GAP_US then
    local gaps, endings = split_history(redis.call('HGET', record, 'ended'))
    local gap = format_integer(previous) .. '-' .. format_integer(token)
    write_history(record, gap .. ',' .. gaps, endings)
  end
end

-- Returns the start of the gap that `token` lies in, or nil. That is '0' if the record is newer.
local function find_gap(ended, token)
  for from, to in string.gmatch(field(ended, 'gaps') or '', '(%d+)%-(%d+)') do
    if tonumber(from) < tonumber(token) and tonumber(token) < tonumber(to) then
      return from
    end
  end
end
