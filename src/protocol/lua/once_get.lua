-- Reads the completion of a job.
-- KEYS   lock, record, waiters, queue, completion, history
-- reply  {holder, occurrence or nil, ms left}, or nil
--#include once_completion.lua
return completion[1] and {completion[1], completion[2], expires_in}
