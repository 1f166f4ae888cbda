-- Discards a completion, unless a later run has replaced it.
-- KEYS   completion
-- ARGV   the fencing token of its run
-- reply  1 discarded; 0 already discarded or replaced
if string.find(redis.call('HGET', KEYS[1], 'holder') or '', ARGV[1] .. ' ', 1, true) ~= 1 then
  return 0
end
return redis.call('DEL', KEYS[1])
