//! What is stored in Redis and sent to it: keys, records, and typed commands with their replies.
//!
//! This module performs no I/O. The atomic steps themselves are the scripts in `lua/`.

mod acquire;
mod admin;
mod batch;
mod cleanup;
mod command_keys;
mod duration;
mod entry;
mod gate;
mod job;
mod keys;
mod lua;
mod permits;
mod record;
mod redlock;
mod release;
mod renew;
mod reply;
mod script;
mod shorten;
mod testimony;
mod transaction;
#[cfg(feature = "serde")]
mod value;

pub(crate) use acquire::*;
pub(crate) use admin::*;
pub(crate) use batch::*;
pub(crate) use cleanup::*;
pub(crate) use entry::printable;
pub(crate) use gate::GateState;
pub(crate) use job::*;
pub use job::{AttemptOutcome, Skip};
pub use keys::LockKind;
pub(crate) use keys::{Keys, validate_namespace};
#[cfg(all(test, unix, feature = "cron", feature = "testing"))]
pub(crate) use lua::{JOB_ACQUIRE, JOB_RELEASE};
pub(crate) use permits::*;
pub(crate) use record::*;
pub(crate) use redlock::*;
pub(crate) use renew::*;
pub(crate) use reply::*;
pub(crate) use script::PROBE_NAME;
pub(crate) use shorten::Shorten;
pub(crate) use testimony::Testimony;
pub(crate) use transaction::*;
#[cfg(feature = "serde")]
pub(crate) use value::*;
