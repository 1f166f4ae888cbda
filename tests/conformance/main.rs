//! Behavior shared by every lock type on every topology.

/// Makes one test of each case and kind of lock. A case is a function in the calling module, which takes a topology and a kind.
/// The `marked` cases are only for kinds that record how their last holder ended.
///
/// Some kinds differ only in the last step of their code. So a few kinds run on one server, and one or two on the other
/// topologies. `--cfg every_kind` adds all others, for CI.
macro_rules! cases {
    (all: [$($all:ident),* $(,)?], marked: [$($marked:ident),* $(,)?] $(,)?) => {
        mod standalone {
            use test_support::LockType;
            use test_support::Standalone as Topology;

            cases!(@kind mutex, Mutex, [$($all)* $($marked)*]);
            cases!(@kind fair_mutex, Fair, [$($all)* $($marked)*]);
            cases!(@kind rw_lock_write, Write, [$($all)*]);
            cases!(@kind semaphore_many, Permits, [$($all)*]);
            cases!(@kind once, Once, [$($all)* $($marked)*]);
            #[cfg(every_kind)]
            cases!(@kind rw_lock_read, Read, [$($all)*]);
            #[cfg(every_kind)]
            cases!(@kind reentrant_mutex, Reentrant, [$($all)* $($marked)*]);
            #[cfg(every_kind)]
            cases!(@kind semaphore, Permit, [$($all)*]);
        }
        mod replicated {
            use test_support::LockType;
            use test_support::Replicated as Topology;

            cases!(@every [$($all)*], [$($marked)*]);
        }
        mod sentinel {
            use test_support::LockType;
            use test_support::Sentinel as Topology;

            cases!(@every [$($all)*], [$($marked)*]);
        }
        /// `cluster.rs` tests locks with names in several slots.
        mod cluster {
            use test_support::LockType;
            use test_support::Cluster as Topology;

            cases!(@every [$($all)*], [$($marked)*]);
        }
        /// Locks with a queue on the server don't work with a quorum.
        mod redlock {
            use test_support::LockType;
            use test_support::Redlock as Topology;

            cases!(@kind mutex, Mutex, [$($all)* $($marked)*]);
            #[cfg(every_kind)]
            cases!(@kind reentrant_mutex, Reentrant, [$($all)* $($marked)*]);
        }
    };
    (@every [$($all:ident)*], [$($marked:ident)*]) => {
        cases!(@kind mutex, Mutex, [$($all)* $($marked)*]);
        #[cfg(every_kind)]
        cases!(@kind semaphore_many, Permits, [$($all)*]);
        #[cfg(every_kind)]
        cases!(@kind reentrant_mutex, Reentrant, [$($all)* $($marked)*]);
        #[cfg(every_kind)]
        cases!(@kind once, Once, [$($all)* $($marked)*]);
        #[cfg(every_kind)]
        cases!(@kind fair_mutex, Fair, [$($all)* $($marked)*]);
        #[cfg(every_kind)]
        cases!(@kind rw_lock_read, Read, [$($all)*]);
        #[cfg(every_kind)]
        cases!(@kind rw_lock_write, Write, [$($all)*]);
        #[cfg(every_kind)]
        cases!(@kind semaphore, Permit, [$($all)*]);
    };
    (@kind $module:ident, $kind:ident, [$($case:ident)*]) => {
        mod $module {
            $(
                #[test]
                fn $case() {
                    super::super::$case::<super::Topology>(super::LockType::$kind);
                }
            )*
        }
    };
}

mod acquiring;
mod astray;
mod bad_input;
mod conflicts;
mod ending;
mod error_messages;
mod failing;
mod forking;
mod holding;
mod input;
mod invariants_clock;
mod invariants_connections;
mod invariants_fencing;
mod invariants_fork;
mod invariants_growth;
mod invariants_slot;
mod invariants_ttl;
mod losing;
mod predecessor;
mod rollback;
mod seeing;
mod server_garbage;
mod servers;
mod sparing;
mod transactions;
mod wakeups;
mod waking;
