//! How do bytes get to a node?
//!
//! An [`Endpoint`] is a node's address and credentials. It gets the host's addresses from its
//! `resolver`, lets `dial` reach one of them, and opens a `socket` there, in plaintext or with
//! `tls`. It also tracks the node's `health`.
//!
//! A [`ManagedConnection`] is what the r2d2 pools hold: it asks its endpoint for a socket on first
//! use, and again whenever that is broken or too old. If that fails, it can borrow the `idle`
//! socket of another connection.

mod credentials;
mod dial;
mod endpoint;
mod health;
mod idle;
mod managed;
mod resolver;
mod socket;
mod tls;
mod url;

pub use credentials::Credentials;
pub(crate) use credentials::CredentialsProvider;
pub(crate) use endpoint::Endpoint;
pub(super) use endpoint::{join_addresses, parse_voters};
pub use managed::{ConnectionManager, ManagedConnection};
pub(crate) use tls::Tls;
pub(super) use url::invalid_url;
