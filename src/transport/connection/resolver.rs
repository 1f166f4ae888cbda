//! Finds the addresses of a host, and remembers which of them to try first.
//!
//! # Slow lookups
//!
//! The system's resolver has no timeout that we can set, and it often takes longer than a connect
//! timeout: if the first name server is down, every lookup takes five seconds. A lookup therefore
//! runs on a thread of its own, which stores the answer even if nobody is waiting for it anymore.
//!
//! Every connection attempt starts a lookup, or joins the one that is running, so that a name that
//! has moved is noticed at once. How long it waits depends on the previous answer:
//!
//! | Previous answer | The attempt waits | If the lookup is still running then |
//! |---|---|---|
//! | None, or older than [`MAX_ANSWER_AGE`] | Until its deadline | It fails |
//! | Recent | Briefly | It uses the previous answer |
//!
//! A recent answer also stands in for a lookup that fails temporarily. Any other failure, such as
//! a name that no longer exists, withdraws it.
//!
//! # The order of addresses
//!
//! The address that last accepted a connection comes first, so that a dead one delays only one
//! connection. An address that accepts connections but does not serve them moves to the end.
//! Otherwise, a frozen server would win every time, because its kernel still accepts.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::util::task::{RunsOn, Task};

/// How long an answer may stand in for a lookup. This spans the pauses between the attempts of
/// a waiting call. After that, the address may have a new owner.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(30);

/// The longest wait for a lookup if there is a recent answer.
const MAX_REFRESH_WAIT: Duration = Duration::from_millis(250);

/// A host and port, and what is known about their addresses.
pub(super) struct Resolver {
    pub(super) host: String,
    port: u16,
    /// Whether `host` is an IP address, which needs no lookup.
    is_literal: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last answer, in the order in which to try it.
    addresses: Vec<SocketAddr>,
    answered_at: Option<Instant>,
    /// Why the last lookup that has finished gave no answer.
    error: Option<String>,
    /// The running lookup. It stores its result in the fields above.
    lookup: Option<Arc<Task<()>>>,
}

/// The address that a socket is connected to.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) resolver: Arc<Resolver>,
    pub(super) address: SocketAddr,
}

impl Peer {
    /// Whether the last answer included the address. If not, the name has moved to another server.
    pub(super) fn is_listed(&self) -> bool {
        self.resolver.state.lock().addresses.contains(&self.address)
    }

    /// Moves the address to the front, if it is still listed.
    pub(super) fn prefer(&self) {
        let addresses = &mut self.resolver.state.lock().addresses;
        addresses.sort_by_key(|other| *other != self.address);
    }

    /// Moves the address to the end, if it is still listed.
    pub(super) fn avoid(&self) {
        let addresses = &mut self.resolver.state.lock().addresses;
        addresses.sort_by_key(|other| *other == self.address);
    }
}

pub(super) enum ResolveError {
    TimedOut,
    Failed(String),
}

impl Resolver {
    pub(super) fn new(host: &str, port: u16) -> Self {
        let literal = host.parse::<IpAddr>().ok();
        let addresses = literal.map(|ip| SocketAddr::new(ip, port));
        Self {
            host: host.to_owned(),
            port,
            is_literal: literal.is_some(),
            state: Mutex::new(State {
                addresses: addresses.into_iter().collect(),
                ..State::default()
            }),
        }
    }

    /// Returns the host's addresses, in the order in which to try them.
    pub(super) fn resolve(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, ResolveError> {
        if self.is_literal {
            return Ok(self.state.lock().addresses.clone());
        }
        let now = Instant::now();
        let has_recent_answer = self.state.lock().has_recent_answer(now);
        let wait_until = if has_recent_answer {
            now + MAX_REFRESH_WAIT.min(deadline.saturating_duration_since(now) / 4)
        } else {
            deadline
        };
        let has_finished = self.join_lookup().wait(wait_until).is_some();

        let state = self.state.lock();
        if state.has_recent_answer(now) {
            return Ok(state.addresses.clone());
        }
        match &state.error {
            Some(error) if has_finished => Err(ResolveError::Failed(error.clone())),
            _ => Err(ResolveError::TimedOut),
        }
    }

    /// Returns the running lookup, and first starts one if necessary. A hung name server therefore
    /// costs one thread, however many attempts give up on it.
    fn join_lookup(self: &Arc<Self>) -> Arc<Task<()>> {
        let mut state = self.state.lock();
        if let Some(lookup) = &state.lookup {
            return lookup.clone();
        }
        let lookup = state.lookup.insert(Task::new()).clone();
        drop(state);
        let resolver = self.clone();
        lookup.start("leasehold-dns", move |runs_on| resolver.refresh(runs_on));
        lookup
    }

    fn refresh(&self, runs_on: RunsOn) {
        let mut state = self.state.lock();
        // A lookup that its caller cannot give up on is worse than a recent answer.
        if runs_on == RunsOn::OwnThread || !state.has_recent_answer(Instant::now()) {
            let result = MutexGuard::unlocked(&mut state, || self.look_up());
            state.store(result, Instant::now());
        }
        state.lookup = None;
    }

    fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        Ok((self.host.as_str(), self.port).to_socket_addrs()?.collect())
    }

    /// Whether no connection can be opened until the running lookup has finished.
    pub(super) fn is_blocking_connections(&self) -> bool {
        let state = self.state.lock();
        state.lookup.is_some() && !state.has_recent_answer(Instant::now())
    }

    pub(super) fn has_several_addresses(&self) -> bool {
        self.state.lock().addresses.len() > 1
    }
}

impl State {
    fn has_recent_answer(&self, now: Instant) -> bool {
        self.answered_at.is_some_and(|at| now < at + MAX_ANSWER_AGE)
    }

    /// Stores the result of a lookup. Known addresses keep their order, and new ones follow them.
    fn store(&mut self, result: io::Result<Vec<SocketAddr>>, now: Instant) {
        match result {
            Ok(answer) => {
                self.addresses.retain(|address| answer.contains(address));
                for address in answer {
                    if !self.addresses.contains(&address) {
                        self.addresses.push(address);
                    }
                }
                self.answered_at = Some(now);
                self.error = None;
            }
            // The addresses stay, because the open connections to them are still worth using.
            Err(error) => {
                if !is_temporary(&error) {
                    self.answered_at = None;
                }
                self.error = Some(error.to_string());
            }
        }
    }
}

/// Whether a lookup has failed without learning anything about the name.
fn is_temporary(error: &io::Error) -> bool {
    const WSATRY_AGAIN: i32 = 11002;
    if let Some(code) = error.raw_os_error() {
        // On Unix, this is a local problem, such as a lack of file descriptors.
        return cfg!(unix) || code == WSATRY_AGAIN;
    }
    // `std` keeps only the text of `EAI_AGAIN`. The second wording is musl's.
    let text = error.to_string().to_lowercase();
    text.contains("temporary failure") || text.contains("try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, number], 6379))
    }

    #[test]
    fn order_outlasts_a_new_answer_for_the_addresses_that_it_still_lists() {
        let resolver = Arc::new(Resolver::new("redis.test", 6379));
        let peer = |number| Peer {
            resolver: resolver.clone(),
            address: address(number),
        };
        let order_after = |answer: [u8; 3]| {
            let mut state = resolver.state.lock();
            state.store(Ok(answer.map(address).into()), Instant::now());
            state.addresses.clone()
        };
        assert_eq!(order_after([1, 2, 3]), [1, 2, 3].map(address));
        peer(3).prefer();
        assert_eq!(order_after([2, 1, 3]), [3, 1, 2].map(address));
        peer(3).avoid();
        assert_eq!(order_after([3, 2, 1]), [1, 2, 3].map(address));
        assert_eq!(order_after([4, 3, 2]), [2, 3, 4].map(address));
        peer(1).prefer();
        assert!(!peer(1).is_listed());
    }

    #[test]
    fn only_a_recent_answer_stands_in_for_a_running_lookup() {
        let resolver = Arc::new(Resolver::new("redis.test", 6379));
        resolver.state.lock().lookup = Some(Task::new());
        let resolve = || resolver.resolve(Instant::now()).ok();
        assert_eq!(resolve(), None);
        assert!(resolver.is_blocking_connections());

        let now = Instant::now();
        resolver.state.lock().store(Ok(vec![address(1)]), now);
        assert_eq!(resolve(), Some(vec![address(1)]));
        assert!(!resolver.is_blocking_connections());
        assert!(
            !resolver
                .state
                .lock()
                .has_recent_answer(now + MAX_ANSWER_AGE)
        );
    }
}
