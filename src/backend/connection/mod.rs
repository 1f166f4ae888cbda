//! How do bytes get to a node?
//!
//! An [`Endpoint`] is a node's address and credentials. It gets the host's addresses from its
//! `resolver`, lets `dial` reach one of them, and opens a `socket` there, in plaintext or with
//! `tls`. It also tracks the node's `health`.
//!
//! A [`Connection`] sends requests on one socket. The r2d2 pools hold each in a
//! [`ManagedConnection`], which opens it on first use.

mod credentials;
mod dial;
mod endpoint;
mod exchange;
mod health;
mod managed;
mod resolver;
mod role;
mod socket;
mod tls;
mod url;

pub use credentials::Credentials;
pub(crate) use credentials::CredentialsProvider;
pub(crate) use endpoint::Endpoint;
pub(super) use endpoint::{ClientLimit, Term, join_addresses, parse_voters};
pub(super) use exchange::{Acks, Connection, Lineage, MAX_AGE, Reply};
pub use managed::{ConnectionManager, ManagedConnection};
pub(crate) use tls::Tls;
pub(super) use url::invalid_url;
