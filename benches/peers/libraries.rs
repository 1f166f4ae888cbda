//! The libraries under test and their configurations.

use crate::toolchain::Toolchain;

/// How the server shows that a client is waiting for a lock.
#[derive(Clone, Copy)]
pub(crate) enum WaitSignal {
    /// The client is in leasehold's wait queue.
    Queue,
    /// The server has executed a command with this prefix for the client.
    Command(&'static str),
}

pub(crate) struct Library {
    pub(crate) name: &'static str,
    pub(crate) toolchain: Toolchain,
    pub(crate) wait_signal: WaitSignal,
    pub(crate) redlock: bool,
    /// The ID that the worker receives and a description, for each configuration.
    pub(crate) configs: &'static [(&'static str, &'static str)],
}

pub(crate) const LIBRARIES: &[Library] = &[
    Library {
        name: "leasehold `Mutex`",
        toolchain: Toolchain::Leasehold,
        wait_signal: WaitSignal::Queue,
        redlock: true,
        configs: &[("leasehold", "")],
    },
    Library {
        name: "leasehold `FairMutex`",
        toolchain: Toolchain::Leasehold,
        wait_signal: WaitSignal::Queue,
        redlock: false,
        configs: &[("leasehold-fair", "")],
    },
    Library {
        name: "rslock",
        toolchain: Toolchain::Rust,
        wait_signal: WaitSignal::Command("set"),
        redlock: true,
        configs: &[
            ("rslock-default", "default retry"),
            ("rslock-1ms", "1 ms retry"),
            ("rslock-spin", "busy retry"),
        ],
    },
    Library {
        name: "redsync",
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("set"),
        redlock: true,
        configs: &[
            ("redsync-default", "default retry"),
            ("redsync-1ms", "1 ms retry"),
            ("redsync-1ms-1p", "1 ms retry, GOMAXPROCS=1"),
            (
                "redsync-1ms-failfast-1p",
                "1 ms retry, fail fast, GOMAXPROCS=1",
            ),
        ],
    },
    Library {
        name: "rueidislock",
        toolchain: Toolchain::Go,
        wait_signal: WaitSignal::Command("eval"),
        redlock: false,
        configs: &[("rueidislock", ""), ("rueidislock-1p", "GOMAXPROCS=1")],
    },
    Library {
        name: "Redisson `RLock`",
        toolchain: Toolchain::Java,
        wait_signal: WaitSignal::Command("subscribe"),
        redlock: true,
        configs: &[("redisson", "")],
    },
    Library {
        name: "Redisson fair lock",
        toolchain: Toolchain::Java,
        wait_signal: WaitSignal::Command("subscribe"),
        redlock: false,
        configs: &[("redisson-fair", "")],
    },
    Library {
        name: "python-redis-lock",
        toolchain: Toolchain::Python,
        wait_signal: WaitSignal::Command("blpop"),
        redlock: false,
        configs: &[
            ("python-redis-lock", "renewal"),
            ("python-redis-lock-fixed", "no renewal"),
        ],
    },
];
