-- Continues store.lua with a release that its fast path does not handle.
is_released = pcall(release, lock, record, waiters, queue_key, wake, value, owner, nil, 0)
return {'stored', existed, is_released and 1 or 0}
