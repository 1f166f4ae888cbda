-- The start of every script.
--
-- A constant that is passed to commands is a string, because a number would be formatted each time.

-- How long a record outlives its lock after a clean release: one minute.
local CLEAN_RETENTION_MS = '60000'
-- How long it outlives a lease that has crashed or still could: one week.
local CRASH_RETENTION_MS = 604800000
-- Replaces CLEAN_RETENTION_MS on Redlock: one hour. A node that has missed a release reports a
-- crash, and only the records of the other nodes can refute it.
local REDLOCK_RETENTION_MS = '3600000'
-- The distance between a mutex's fencing tokens. Each local handoff takes one of those in between.
local TOKEN_GAP = 32
