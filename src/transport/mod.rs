//! A Redis client that tells whether a write counts. A reader who is after the locks needs only
//! this page and `node/confirmation.rs`. Nothing here imports `protocol`, `backend` or `raw`.
//!
//! # Sending
//!
//! A caller describes its request, and gives it a time [`Budget`], which covers all of its steps.
//!
//! | Request | Described by | Sent with |
//! |---|---|---|
//! | A script | A [`Command`]: its [`Invocation`], its [`KeyGroup`], and a [`Policy`] for its delivery | [`Primaries::execute`], or [`Node::submit`] for one node of a quorum |
//! | Several, in one round trip | The same | [`Primaries::begin`], with a [`Bundle`]. Calling a [`PendingReply`] waits for its result |
//! | A script that waits on the server | The same | A [`BlockingConnection`] |
//! | A transaction | A [`Watched`] | [`Primaries::transact`], which returns a [`Commit`] |
//! | A subscription | A [`Subscriber`] | [`Node::listen`] |
//!
//! [`Primaries`] finds the [`Node`] of a key, at one address, through sentinels, or in a cluster.
//!
//! # What comes back
//!
//! - **A reply counts.** It has come from the current primary, and the replicas in the policy's
//!   [`Scope`] have the write. If one of them does not acknowledge, the reply is *held* until it is
//!   known whether that replica has failed or has been promoted. The caller's [`Hold`] says how
//!   long it waits for that.
//! - **A write that waits for no replica** can be undone by a failover. If its policy asks for that,
//!   the hold gets an [`Outlook`], which tells later whether to send the write again.
//! - **A [`Failure`]** says whether the server may have applied the request. A reply from a primary
//!   that has been replaced is such a failure.
//!
//! Within its budget, a request follows redirects, and is sent once more with a missing script, on
//! another socket, and to a new primary. One that may have been applied is resent only if its
//! policy allows that, and an `EXEC` never is. Riding out a longer outage is up to the caller.
//!
//! # Inside
//!
//! Each level imports only those below it.
//!
//! | Directory | Question that it answers |
//! |---|---|
//! | `primary` | Which node gets this request? |
//! | `node` | Which connection does it use, and does its reply count? |
//! | `connection` | How do its bytes get there? |

mod authority;
mod budget;
mod classify;
mod command;
mod config;
mod connection;
mod error_reply;
mod failure;
mod invocation;
mod node;
mod primary;
mod replication;

pub(crate) use budget::{Budget, Timeouts};
pub(crate) use command::{Command, KeyGroup, Lane, Policy, PrimaryCheck, Scope, Source, Watched};
pub(crate) use config::{Access, Config};
pub use connection::{ConnectionManager, Credentials, ManagedConnection};
pub(crate) use failure::{Cause, Failure};
pub(crate) use invocation::Invocation;
pub(crate) use node::{
    BlockingConnection, Bundle, Commit, Hold, Node, Outlook, PendingReply, ReplicaTiming,
    RoundTrips, Subscriber,
};
pub(crate) use primary::{Primaries, Progress};
