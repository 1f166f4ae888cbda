//! What is stored in Redis and sent to it: keys, records, and typed commands with their replies.
//!
//! This module performs no I/O. The atomic steps themselves are the scripts in `lua/`.
//!
//! | Files | Contents |
//! |---|---|
//! | `acquire`, `lease`, `release`, `transaction`, `admin` | The commands that every kind of lock has |
//! | `mutex`, `permits`, `job`, `batch`, `value`, `redlock` | What one kind adds |
//! | `keys`, `record`, `entry`, `reply` | What is stored, and what the scripts return |

mod acquire;
mod admin;
mod batch;
mod command_keys;
mod command_reads;
mod commands;
mod entry;
mod job;
mod keys;
mod lease;
mod lua;
mod mutex;
mod permits;
mod record;
mod redlock;
mod release;
mod reply;
mod results;
mod script;
mod transaction;
#[cfg(feature = "serde")]
mod value;

pub(crate) use acquire::*;
pub(crate) use admin::*;
pub(crate) use batch::*;
pub(crate) use entry::printable;
pub(crate) use job::*;
pub use job::{AttemptOutcome, Skip};
pub use keys::LockKind;
pub(crate) use keys::{Keys, validate_namespace};
pub(crate) use lease::*;
#[cfg(all(test, unix, feature = "cron", feature = "testing"))]
pub(crate) use lua::{JOB_ACQUIRE, JOB_RELEASE};
pub(crate) use mutex::*;
pub(crate) use permits::*;
pub(crate) use record::*;
pub(crate) use redlock::*;
pub(crate) use release::*;
pub(crate) use reply::*;
pub(crate) use script::PROBE_NAME;
pub(crate) use transaction::*;
#[cfg(feature = "serde")]
pub(crate) use value::*;
