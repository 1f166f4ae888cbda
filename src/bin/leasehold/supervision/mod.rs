//! Runs the user's command, and ensures that it does not outlive the lock.
//!
//! A [`command`] is spawned by the [`reaper`], a helper process that kills it and its
//! [`descendants`] if `leasehold` dies or misses its [`backstop`]. The [`supervisor`] watches the
//! resulting [`process`] and the lease, and forwards [`signals`].

pub(crate) mod backstop;
pub(crate) mod command;
pub(crate) mod descendants;
mod process;
pub(crate) mod reaper;
pub(crate) mod signals;
pub(crate) mod supervisor;
