//! Runs the user's command, and ensures that it does not outlive the lock.
//!
//! Two processes share the work, because `leasehold` can be suspended or killed at any time:
//!
//! - In `leasehold`, the [`supervisor`] watches the lease and the [`signals`], and passes both on.
//!   It starts the reaper through a [`handle`], and kills processes only if the reaper fails.
//! - The [`reaper`] is a helper process. It spawns the [`command`], and signals it and its
//!   [`descendants`] when the [`lifecycle`] state machine says so. A [`pipe`] tells it whether the
//!   command has left background work that still needs the lock.
//!
//! The [`protocol`] defines the messages between them.

pub(crate) mod command;
pub(crate) mod descendants;
pub(crate) mod handle;
mod lifecycle;
mod pipe;
mod protocol;
pub(crate) mod reaper;
pub(crate) mod signals;
pub(crate) mod supervisor;

/// The reaper's `argv[0]`. It omits "leasehold" so that `pkill -9 leasehold` spares the reaper.
pub(crate) const REAPER_NAME: &str = "lock-reaper";
