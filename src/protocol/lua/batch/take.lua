-- Divides the items of a batch among its hosts. This is only a hint: it grants nothing.
--
-- The counter is a hash. Its `position` is the first item that no host has been asked to read, and
-- its `version` increases with every change. `latest` is the item that it has handed out last. Its
-- numbered fields are a ring of news: each recent change has stored the items that its caller has
-- found completed, separated by spaces.
--
-- The queue is a sorted set of the unfinished items that the reads have found. A new item has a
-- negative score, and one that has failed has the time of its last attempt.
--
-- Replies with {the version, 1 if it was not the caller's and otherwise 0, the items to attempt,
-- the first item to read, the end of those to read, the news since the caller's version, `latest`}.
local counter, queue = KEYS[1], KEYS[2]
local len = tonumber(ARGV[1])
local wanted = tonumber(ARGV[2])
local chunk_len = tonumber(ARGV[3])
local first_open = tonumber(ARGV[4]) -- the caller has no use for the items before this one
local known_position = tonumber(ARGV[5])
local known_version = tonumber(ARGV[6])
local restarts = ARGV[7] == '1' -- from `known_position`, unless the version has changed
local own_news = ARGV[8]
local FIRST_FOUND = 9 -- from here on, the score and the index of each item to add to the queue

-- How long the keys outlive the last call: one hour.
local RETENTION_MS = '3600000'
local RING_LEN = 512

local stored = redis.call('HMGET', counter, 'position', 'version', 'latest')
local position = tonumber(stored[1])
local version = tonumber(stored[2]) or known_version
local latest = stored[3] or '0'
local has_moved = version ~= known_version and 1 or 0
if restarts and has_moved == 1 then
  return {version, has_moved, {}, 0, 0, '', latest}
end
local news = {}
for missed = math.max(known_version + 1, version - RING_LEN + 1), version do
  news[#news + 1] = redis.call('HGET', counter, format_integer(missed % RING_LEN)) or ''
end

if restarts then
  redis.call('DEL', queue)
end
-- A missing counter continues where the caller last saw it. If it started over, a server that keeps
-- losing it would never let a host reach the end.
if restarts or not position then
  position = known_position
end
position = math.max(position, first_open)

for i = FIRST_FOUND, #ARGV, 2 do
  redis.call('ZADD', queue, ARGV[i], ARGV[i + 1])
end

-- The items that have failed stay in the queue while there may be new ones left to find.
local max_score = position < len and '-1' or '+inf'
local items = {}
if wanted > 0 then
  items = redis.call('ZRANGEBYSCORE', queue, '-inf', max_score, 'LIMIT', '0', ARGV[2])
end
for _, item in ipairs(items) do
  redis.call('ZREM', queue, item)
  latest = item
end
local chunk_start = position
if #items < wanted then
  position = math.min(position + chunk_len, len)
end

local has_reported = #ARGV >= FIRST_FOUND or own_news ~= ''
if restarts or has_reported or #items > 0 or position > chunk_start then
  version = version + 1
  redis.call('HSET', counter, 'position', format_integer(position), 'latest', latest,
    'version', format_integer(version), format_integer(version % RING_LEN), own_news)
  redis.call('PEXPIRE', counter, RETENTION_MS)
  redis.call('PEXPIRE', queue, RETENTION_MS)
end
return {version, has_moved, items, chunk_start, position, table.concat(news, ' '), latest}
