-- Reads the history of a job.
-- KEYS   lock, record, waiters, queue, completion, history
-- reply  the entries, in no particular order
local owner, entries, reply = redis.call('GET', KEYS[1]), redis.call('HGETALL', KEYS[6]), {}
for i = 1, #entries, 2 do
  local entry = entries[i + 1]
  reply[#reply + 1] = entries[i] == owner and entry or (string.gsub(entry, '^running', 'abandoned'))
end
return reply
