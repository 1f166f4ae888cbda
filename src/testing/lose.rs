//! Simulates the loss of a lock or of a reply.

use std::sync::atomic::Ordering;

use crate::protocol::ForceUnlock;
use crate::{Client, Lease};

/// Revokes a lease. Its guard reports the loss immediately, and the next holder sees
/// [`Predecessor::Abandoned`](crate::Predecessor::Abandoned).
///
/// If the test has no access to the guard, use [`lose_by_name`].
pub fn lose(lease: &Lease) {
    if let Ok(backend) = lease.revoke() {
        let command = ForceUnlock {
            keys: lease.keys().clone(),
            values: vec![lease.holder().owner.to_string().into()],
            fencing_token: lease.fencing_token(),
        };
        // If this fails, the lease expires on the server.
        let _ = backend.store.force_unlock(&command, backend.budget());
    }
}

/// Revokes every lease that `client` or one of its clones holds on a lock called `name`, of any
/// kind. Returns `false` if there is none.
///
/// The guards report the loss immediately, as with [`lose`]. Unlike
/// [`force_unlock`](crate::Mutex::force_unlock), this leaves the leases of other clients alone.
///
/// # Examples
///
/// ```
/// use leasehold::Client;
/// use leasehold::testing::{self, Server};
///
/// // The code under test keeps its guard to itself.
/// fn export(client: &Client, write_batch: impl Fn()) -> leasehold::Result<()> {
///     let guard = client.mutex("export").lock()?;
///     for _ in 0..10 {
///         guard.check()?;
///         write_batch();
///     }
///     guard.unlock()
/// }
///
/// let server = Server::start()?;
/// let client = server.client();
/// let result = export(&client, || assert!(testing::lose_by_name(&client, "export")));
/// assert!(result.unwrap_err().is_lost());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[must_use = "if no such lock was held, the test has not simulated a loss"]
pub fn lose_by_name(client: &Client, name: &str) -> bool {
    let mut leases: Vec<_> = client.inner.all_leases().collect();
    leases.retain(|lease| lease.name() == name && lease.is_held());
    for lease in &leases {
        lose(lease);
    }
    !leases.is_empty()
}

/// Makes the next write of `client` or one of its clones commit, and then fail with
/// [`Indeterminate`](crate::ErrorKind::Indeterminate), as if its reply had been lost.
///
/// Use this to check that a retry does not apply its write twice. It affects one transaction, query
/// or change to shared values. Reads do not count, and neither do a lock's own requests. After a
/// transaction, its lock is lost, as it would be in a real outage.
///
/// # Examples
///
/// ```
/// use leasehold::redis;
/// use leasehold::testing::{self, Server};
///
/// let server = Server::start()?;
/// let client = server.client();
/// testing::lose_next_reply(&client);
/// let error = client.query::<()>(redis::pipe().incr("visits", 1)).unwrap_err();
/// assert!(error.is_indeterminate());
///
/// let (visits,): (u32,) = client.query(redis::pipe().get("visits"))?;
/// assert_eq!(visits, 1); // A blind retry would have made that 2.
/// # Ok::<(), leasehold::Error>(())
/// ```
pub fn lose_next_reply(client: &Client) {
    let context = &client.inner.context;
    context.loses_next_reply.store(true, Ordering::Relaxed);
}
