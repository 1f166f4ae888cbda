//! How do bytes get to a node?
//!
//! An [`Endpoint`] is a node's address and credentials. It gets the host's addresses from its
//! `resolver`, lets `dial` reach one of them, and opens a `socket` there, in plaintext or with
//! `tls`. It also tracks the node's `health`.
//!
//! A [`ManagedConnection`] is what the r2d2 pools hold. While it is checked out, it borrows one of
//! the node's open `sockets`, or asks the endpoint for a new one.

mod credentials;
mod dial;
mod endpoint;
mod health;
mod managed;
mod resolver;
mod socket;
mod sockets;
mod tls;
mod url;

pub use credentials::Credentials;
pub(crate) use credentials::CredentialsProvider;
pub(crate) use endpoint::Endpoint;
pub(super) use endpoint::{join_addresses, parse_voters};
pub use managed::{ConnectionManager, ManagedConnection};
pub(super) use sockets::Purpose;
pub(crate) use tls::Tls;
pub(super) use url::invalid_url;
