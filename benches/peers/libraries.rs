//! The libraries under test and their configurations.

use crate::scenarios::Scenario::{self, *};
use crate::toolchain::Toolchain;

/// How the server shows that a client is waiting for a lock.
#[derive(Clone, Copy)]
pub(crate) enum WaitSignal {
    /// The client is in leasehold's wait queue.
    Queue,
    /// The server has executed a command with this prefix for the client.
    Command(&'static str),
}

/// A configuration's part in the comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leasehold,
    /// Another build of leasehold, to compare with the configuration that has this ID.
    Baseline(&'static str),
    /// Not a usable lock, but the fastest possible handoff through the server.
    Limit,
    DefaultPeer,
    TunedPeer,
}

pub(crate) struct Config {
    /// Selects the configuration on the command line and in the worker.
    pub(crate) id: &'static str,
    /// The name in the report, in Markdown.
    pub(crate) label: &'static str,
    pub(crate) role: Role,
    pub(crate) toolchain: Toolchain,
    pub(crate) wait_signal: WaitSignal,
    scenarios: &'static [&'static [Scenario]],
}

impl Config {
    /// Returns leasehold's `Mutex`, which the summaries compare with the peers.
    pub(crate) fn mutex() -> &'static Self {
        &CONFIGS[0]
    }

    /// Returns the part of the label that all configurations of a peer share.
    pub(crate) fn library(&self) -> &'static str {
        self.label.split(',').next().unwrap_or(self.label)
    }

    /// Returns the label, without the type if `scenario` uses another one.
    pub(crate) fn label_in(&self, scenario: Scenario) -> &'static str {
        if scenario.primitive().is_some() {
            self.label.trim_end_matches(" `Mutex`")
        } else {
            self.label
        }
    }

    pub(crate) fn is_peer(&self) -> bool {
        matches!(self.role, Role::DefaultPeer | Role::TunedPeer)
    }

    pub(crate) fn runs(&self, scenario: Scenario) -> bool {
        self.scenarios.iter().any(|group| group.contains(&scenario))
    }
}

const STANDALONE: &[Scenario] = &[Uncontended, NewNames, Handoff, Contended, Saturated, Idle];
const BATCH: &[Scenario] = &[Batch8, Batch64, Batch256, BatchHold, BatchFar];
const FAMILY: &[Scenario] = &[
    Semaphore1,
    Semaphore3,
    RwLockMixed,
    RwLockWriters,
    MultiMutex,
    Reentrant,
    PermitsUncontended,
];
const REDLOCK: &[Scenario] = &[RedlockUncontended, RedlockNewNames, RedlockContended];
const REDLOCK_THREADS: &[Scenario] = &[RedlockThreads, RedlockFar4, RedlockFar16, RedlockFar64];
const FAULTS: &[Scenario] = &[RedlockKilled, RedlockFrozen, RedlockDistant];

pub(crate) const CONFIGS: &[Config] = &[
    Config {
        id: "leasehold",
        label: "leasehold `Mutex`",
        role: Role::Leasehold,
        toolchain: Toolchain::Leasehold,
        wait_signal: WaitSignal::Queue,
        scenarios: &[
            STANDALONE,
            BATCH,
            REDLOCK,
            FAULTS,
            REDLOCK_THREADS,
            FAMILY,
            &[PermitsThreads, PermitsMutex],
            &[LongHold, Threads, BatchWatchdog, BatchReplicated],
        ],
    },
    Config {
        id: "leasehold-fair",
        label: "leasehold `FairMutex`",
        role: Role::Leasehold,
        toolchain: Toolchain::Leasehold,
        wait_signal: WaitSignal::Queue,
        scenarios: &[STANDALONE, REDLOCK, &[Threads]],
    },
    Config {
        id: "baseline",
        label: "baseline `Mutex`",
        role: Role::Baseline("leasehold"),
        toolchain: Toolchain::Baseline,
        wait_signal: WaitSignal::Queue,
        scenarios: &[
            STANDALONE,
            BATCH,
            REDLOCK,
            REDLOCK_THREADS,
            FAMILY,
            &[PermitsThreads, PermitsMutex],
            &[LongHold, Threads, BatchWatchdog, BatchReplicated],
        ],
    },
    Config {
        id: "baseline-fair",
        label: "baseline `FairMutex`",
        role: Role::Baseline("leasehold-fair"),
        toolchain: Toolchain::Baseline,
        wait_signal: WaitSignal::Queue,
        scenarios: &[STANDALONE, &[Threads]],
    },
    Config {
        id: "blpop",
        label: "bare `BLPOP` (the limit)",
        role: Role::Limit,
        toolchain: Toolchain::Leasehold,
        wait_signal: WaitSignal::Command("blpop"),
        scenarios: &[
            &[Uncontended, Handoff, Contended, LongHold, Saturated, Idle],
            &[Semaphore1, Semaphore3, RwLockWriters],
        ],
    },
    Config {
        id: "rslock-default",
        label: "rslock",
        role: Role::DefaultPeer,
        toolchain: Toolchain::Rust,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[STANDALONE, BATCH, REDLOCK, &[BatchWatchdog]],
    },
    Config {
        id: "rslock-1ms",
        label: "rslock, 1 ms retry",
        role: Role::TunedPeer,
        toolchain: Toolchain::Rust,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[
            STANDALONE,
            REDLOCK,
            REDLOCK_THREADS,
            &[LongHold, Threads, RedlockKilled],
        ],
    },
    Config {
        id: "rslock-spin",
        label: "rslock, busy retry",
        role: Role::TunedPeer,
        toolchain: Toolchain::Rust,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[STANDALONE, REDLOCK],
    },
    Config {
        id: "rslock-tasks",
        label: "rslock, runtime thread",
        role: Role::TunedPeer,
        toolchain: Toolchain::Rust,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[BATCH, REDLOCK_THREADS, &[BatchWatchdog]],
    },
    Config {
        id: "redsync-default",
        label: "redsync",
        role: Role::DefaultPeer,
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[STANDALONE, BATCH, REDLOCK],
    },
    Config {
        id: "redsync-1ms-1p",
        label: "redsync, 1 ms retry",
        role: Role::TunedPeer,
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("set"),
        scenarios: &[STANDALONE, REDLOCK, &[LongHold, RedlockKilled]],
    },
    Config {
        id: "redsync-1ms-failfast-1p",
        label: "redsync, 1 ms retry, fail fast",
        role: Role::TunedPeer,
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("set"),
        // Failing fast makes no difference with one node.
        scenarios: &[REDLOCK, &[RedlockKilled]],
    },
    Config {
        id: "rueidislock",
        label: "rueidislock",
        role: Role::DefaultPeer,
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("eval"),
        scenarios: &[STANDALONE, BATCH],
    },
    Config {
        id: "rueidislock-1p",
        label: "rueidislock, one thread",
        role: Role::TunedPeer,
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("eval"),
        scenarios: &[STANDALONE, &[LongHold]],
    },
    Config {
        id: "redisson",
        label: "Redisson",
        role: Role::DefaultPeer,
        toolchain: Toolchain::Java,
        wait_signal: WaitSignal::Command("subscribe"),
        scenarios: &[
            STANDALONE,
            BATCH,
            REDLOCK,
            FAMILY,
            &[Threads, BatchWatchdog],
        ],
    },
    Config {
        id: "redisson-fair",
        label: "Redisson, fair lock",
        role: Role::TunedPeer,
        toolchain: Toolchain::Java,
        wait_signal: WaitSignal::Command("subscribe"),
        scenarios: &[STANDALONE, &[LongHold, Threads]],
    },
    Config {
        id: "python-redis-lock",
        label: "python-redis-lock",
        role: Role::DefaultPeer,
        toolchain: Toolchain::Python,
        wait_signal: WaitSignal::Command("blpop"),
        scenarios: &[STANDALONE, BATCH, &[LongHold]],
    },
];
