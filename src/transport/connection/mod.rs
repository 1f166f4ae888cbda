//! How do bytes get to a node?
//!
//! An [`Endpoint`] is a node's address and credentials. Its `handshake` gets the host's addresses
//! from a `resolver`, lets `dial` reach one of them, and opens a `socket` there, in plaintext or
//! with `tls`. The endpoint also keeps the node's `health`, `lockout` and `capabilities`, which
//! its `diagnosis` of a failure draws on.
//!
//! A [`Connection`] sends requests on one socket. The r2d2 pools hold each in a
//! [`ManagedConnection`], which opens it on first use.

mod capabilities;
mod credentials;
mod diagnosis;
mod dial;
mod endpoint;
mod established;
mod handshake;
mod health;
mod lineage;
mod lockout;
mod managed;
mod resolver;
pub(super) mod role;
mod socket;
mod tls;
mod url;

pub(super) use capabilities::Capability;
pub use credentials::Credentials;
pub(super) use credentials::CredentialsProvider;
pub(super) use endpoint::Endpoint;
pub(super) use endpoint::{join_addresses, parse_voters};
pub(super) use established::{Connection, OpenTransaction};
pub(super) use lineage::Term;
pub use managed::{ConnectionManager, ManagedConnection};
pub(super) use tls::Tls;
pub(super) use url::invalid_url;
