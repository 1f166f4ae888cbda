-- A *sighting* is what a refusal tells a waiter about the holder. The waiter sends it back unread
-- with its next attempt, which lets the script notice that the server has since lost data, for
-- example in a restart or a failover. The server has *forgotten* the lock in either of these cases:
--
-- 1. The record is missing, or has an older token. Tokens only increase, and a record outlasts the
--    release of the holder by CLEAN_RETENTION_MS, so a sighting is ignored once it is that old.
-- 2. The lease ends before the expiry that the waiter saw, although the record still names its
--    holder. A release, a rollback and `force_unlock` all remove the holder, so only shortening has
--    the same effect. It removes `term` from the holder's entry, where a grant has stored its TTL.
--    A client that does not mark its shortening stores no `term` either.
--
-- The script then keeps everybody out with a *protective cooldown*, which every version obeys like
-- any other. It also restores the token, so that the same sighting cannot start another.

-- Returns a sighting of `holder`, whose lease has `left_ms`. The record has `token` now, and exists
-- for at least another `retention_ms`. `share` is '-', except in lib/permits/forgotten.lua.
local function encode_sighting(token, left_ms, retention_ms, share, holder)
  return token .. ' ' .. string.sub(clock_digits(), 1, -4) .. ' '
    .. format_integer(left_ms) .. ' ' .. retention_ms .. ' ' .. share .. ' ' .. holder
end

-- Returns the fields of a sighting, or nil if there is none or it is too old to prove anything.
-- `left_ms` is what should remain of the lease now, and may be negative.
local function decode_sighting(text)
  -- A script's expiries count from its start, which is a moment before it reads the clock.
  local RETENTION_MARGIN_MS = 1000
  if not text then
    return nil
  end
  local token, seen_ms, left_ms, retention_ms, share, holder =
    string.match(text, '^(%d+) (%d+) (%d+) (%d+) (%S+) (.*)$')
  if not token then
    return nil
  end
  -- The clock of a new primary may be behind, which must not lengthen the cooldown.
  local age_ms = math.max(math.ceil(clock_us() / 1000) - seen_ms, 0)
  if age_ms > retention_ms - RETENTION_MARGIN_MS then
    return nil
  end
  return {text = text, token = token, left_ms = left_ms - age_ms, share = share, holder = holder}
end

-- The first case above. `token` is the record's, if it has one.
local function is_behind(token, seen)
  return (tonumber(token) or 0) < tonumber(seen.token)
end

-- The second case above. `holder` is the record's entry for the lease, if it has one.
local function ends_early(holder, left_ms, seen)
  -- Expiries and times are rounded to milliseconds.
  local ROUNDING_MARGIN_MS = 5
  return seen.left_ms > math.max(left_ms, 0) + ROUNDING_MARGIN_MS and field(holder, 'term') ~= nil
end

-- Returns how long the holder may still trust its lease. It may have renewed since the sighting, at
-- any time until now.
local function protection_ms(seen)
  local ttl_ms = tonumber(field(seen.holder, 'ttl') or field(seen.holder, 'term')) or 0
  return math.max(ttl_ms, seen.left_ms, 1)
end
