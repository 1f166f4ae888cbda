-- Continues store.lua with the releases that its fast path does not handle.
for _, i in ipairs(contended) do
  local lock, lock_record, waiters, queue_key, wake = (table.unpack or unpack)(KEYS, 6 * i + 2)
  local id = ARGV[i + 1]
  if not pcall(release, lock, lock_record, waiters, queue_key, wake, id, id, nil, 0) then
    reply[i == 0 and 3 or 4] = 0
  end
end
return reply
