//! What only mutexes use: their acquire, and the gate of a set of them.

use std::time::Duration;

use super::acquire::{Acquire, AcquireSpec, NoReply};
use super::lua;
use super::reply::Snapshot;
use crate::error::Result;
use crate::timing::MAX_GATE_ROUND_TRIPS;
use crate::transport::Invocation;

/// Asks for an exclusive lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MutexSpec;

impl AcquireSpec for MutexSpec {
    type Reply = NoReply;
    type Done = !;

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        acquire
            .invoke(&lua::MUTEX_ACQUIRE)
            .optional_arg(acquire.valid_sighting())
    }

    fn conclude(&self, reply: NoReply) -> Result<!> {
        match reply {}
    }
}

/// How well the callers of `lock_any` get through their gate, from best to worst.
///
/// `raw/acquire/any.rs` explains the gate, and what a caller does in each state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GateState {
    /// The gate has neither a lease nor a waiter.
    Idle,
    /// The gate was granted or reserved at most [`MAX_GATE_ROUND_TRIPS`] round trips ago.
    Moving,
    /// The gate has an older grant or reservation, a foreign value, or waiters without a lease.
    Stuck,
}

impl GateState {
    /// Classifies the snapshot of a `gate`, which took `round_trip` to fetch.
    ///
    /// Passing the gate takes a few requests, so a limit in round trips fits any link.
    pub(crate) fn new(gate: &Snapshot, round_trip: Duration) -> Self {
        if gate.is_idle() {
            return Self::Idle;
        }
        match gate.leases.first().and_then(|lease| lease.age) {
            Some(age) if age <= round_trip * MAX_GATE_ROUND_TRIPS => Self::Moving,
            _ => Self::Stuck,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::GateState::{Idle, Moving, Stuck};
    use super::*;
    use redis::{Value, from_redis_value};

    const OWNER: &str = "0123456789abcdef0123456789abcdef";
    /// The server's Unix time, in milliseconds.
    const NOW: i64 = 1_800_000_000_000;

    /// Parses a lease as `mutex/inspect.lua` reports it. All times are in milliseconds.
    fn lease(value: &str, left: Option<i64>, granted_at: i64) -> Snapshot {
        let holder = format!("owner={OWNER} ttl=3000 token={}", granted_at * 1000);
        let fields = vec![
            Value::BulkString(value.into()),
            left.map_or(Value::Nil, Value::Int),
            Value::BulkString(holder.into()),
            Value::Int(NOW * 1000),
        ];
        Snapshot {
            leases: vec![from_redis_value(Value::Array(fields)).unwrap()],
            ..Snapshot::default()
        }
    }

    fn grant(granted_at: i64, left: i64) -> Snapshot {
        lease(OWNER, Some(left), granted_at)
    }

    fn reservation(left: Option<i64>) -> Snapshot {
        lease(&format!("reserved {OWNER}"), left, NOW)
    }

    fn state(gate: Snapshot, round_trip: u64) -> GateState {
        GateState::new(&gate, Duration::from_millis(round_trip))
    }

    #[test]
    fn gate_without_a_lease_is_idle_unless_it_has_waiters() {
        assert_eq!(state(Snapshot::default(), 2), Idle);
        let awaited = Snapshot {
            waiter_count: 1,
            ..Snapshot::default()
        };
        assert_eq!(state(awaited, 1000), Stuck);
    }

    #[test]
    fn grant_is_moving_for_eight_round_trips() {
        assert_eq!(state(grant(NOW - 16, 2984), 2), Moving);
        assert_eq!(state(grant(NOW - 17, 2983), 2), Stuck);
        assert_eq!(state(grant(NOW - 240, 2760), 30), Moving);
        assert_eq!(state(grant(NOW - 241, 2759), 30), Stuck);
    }

    #[test]
    fn reservation_is_moving_for_eight_round_trips() {
        assert_eq!(state(reservation(Some(2984)), 2), Moving);
        assert_eq!(state(reservation(Some(2983)), 2), Stuck);
    }

    #[test]
    fn old_grant_is_stuck_although_it_has_just_been_renewed() {
        assert_eq!(state(grant(NOW - 1000, 3000), 2), Stuck);
    }

    #[test]
    fn old_grant_is_stuck_although_its_token_is_ahead_of_the_clock() {
        assert_eq!(state(grant(NOW + 60_000, 2984), 2), Moving);
        assert_eq!(state(grant(NOW + 60_000, 2983), 2), Stuck);
    }

    #[test]
    fn new_grant_is_moving_although_redlock_has_rounded_its_token_down() {
        assert_eq!(state(grant(NOW - 17, 2992), 1), Moving);
    }

    #[test]
    fn lease_of_unknown_age_is_stuck() {
        assert_eq!(state(lease("foreign", Some(3000), NOW), 1000), Stuck);
        assert_eq!(state(lease(OWNER, None, NOW), 1000), Stuck);
        assert_eq!(state(reservation(None), 1000), Stuck);
    }
}
