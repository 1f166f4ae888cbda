//! An open connection: requests, replies, and what their failures mean.
//!
//! When one connection fails, the others to the same node are often dead too. They may be in use on
//! other threads, so they are not closed directly. Instead, their shared [`Endpoint`] keeps two
//! counters: *invalidations* counts such failures, and the *term* advances when the primary
//! changes. A connection saves both as it opens, and compares them later to learn its state:
//!
//! | State | Cause | May be reused |
//! |---|---|---|
//! | Fresh | None of those below | Yes |
//! | Stale | An invalidation, or reaching [`MAX_AGE`] | As a fallback, if it has worked before |
//! | Obsolete | A new term, or DNS no longer lists its address | No |
//! | Broken | It has failed or been closed | No |
//!
//! The fallback matters during a *lockout*, when new connections fail but existing ones may still
//! work. That happens when the server is at its connection limit, for example.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::{Msg, RedisError, RedisResult, Value};

use super::capabilities::{Answer, Capability, MAX_AGE};
use super::endpoint::Endpoint;
use super::lineage::{Lineage, Term};
use super::resolver::Peer;
use super::role;
use super::socket::Socket;
use crate::error::Delivery;
use crate::timing::{MAX_IDLE, MIN_MEANINGFUL_TIMEOUT, MIN_TIMEOUT};
use crate::transport::budget::Budget;
use crate::transport::error_reply::is_from_replica;
use crate::transport::failure::{Cause, Failure, Limit};
use crate::util::clock::BootTime;
use crate::util::counter::{Counted, Counter};

/// For how long a commit may [resume](Connection::resume) an open transaction.
const MAX_OPEN_TIME: Duration = Duration::from_millis(100);

/// An authenticated socket. Once it is [broken](Self::is_broken), it sends nothing more.
pub(crate) struct Connection {
    endpoint: Arc<Endpoint>,
    /// Counts the connections that are known to work, including this one while `working` is set.
    counter: Counter,
    socket: Socket,
    lineage: Lineage,
    opened_at: BootTime,
    /// The same moment, on the clock that orders events.
    created_at: Instant,
    /// Set once a request has succeeded. Connecting proves less, because a server at its connection
    /// limit accepts a socket first, and only then turns it away.
    working: Option<Counted>,
    is_broken: bool,
    /// The timeout of the current request.
    timeout: Duration,
    /// When the current request was sent, until its first reply arrives.
    sent_at: Option<Instant>,
    /// When each reply that is still due was [abandoned](Self::abandon), oldest first.
    abandoned: VecDeque<Instant>,
    /// Whether the reply to the [`role`] check precedes all others.
    awaits_role: bool,
    /// Set while the socket waits inside a `MULTI`. Any request first ends that.
    open_transaction: Option<OpenTransaction>,
}

/// The first half of a transaction, which the server has answered, and which ends with `MULTI`.
pub(crate) struct OpenTransaction {
    pub(crate) request: Vec<u8>,
    pub(crate) replies: Vec<Value>,
    answered_at: BootTime,
}

impl Connection {
    /// Connects and authenticates. `counter` counts the connection while it is known to work.
    pub(crate) fn open(
        endpoint: &Arc<Endpoint>,
        counter: Counter,
        budget: Budget,
    ) -> Result<Self, Failure> {
        let dial = || Self::dial(endpoint, counter.clone(), budget);
        let connection = dial()?;
        if !endpoint.checks_role || connection.has(Capability::Hello) == Some(false) {
            return Ok(connection);
        }
        let checked = connection.ask_for_role(dial, budget);
        checked.map_err(|failure| failure.with_delivery(Delivery::NotApplied))
    }

    /// Asks for the [`role`] on a new connection, and returns that or another from `dial`.
    ///
    /// Some proxies hang up on the question, but so does any that has no server. After a hangup,
    /// the question therefore waits for a `PING`, and counts as the cause only if the server
    /// answers one afterward too.
    fn ask_for_role(
        mut self,
        dial: impl FnOnce() -> Result<Self, Failure>,
        budget: Budget,
    ) -> Result<Self, Failure> {
        let question = role::question().get_packed_command();
        if self.has(Capability::HelloFirst) != Some(false) {
            self.awaits_role = true;
            self.write(&question)?;
            return Ok(self);
        }
        self.check_alive(budget)?;
        self.begin(&question, budget)?;
        if let Some(reply) = self.read_unless_hung_up()? {
            self.record(Capability::HelloFirst, true);
            role::conclude(Ok(reply)).map_err(|error| self.handle_error(error))?;
            return Ok(self);
        }
        let mut next = dial()?;
        next.check_alive(budget)?;
        next.record(Capability::Hello, false);
        Ok(next)
    }

    fn dial(endpoint: &Arc<Endpoint>, counter: Counter, budget: Budget) -> Result<Self, Failure> {
        // Read the counts before connecting, because a failover can overtake the attempt:
        //
        // 1. This thread begins to connect to the old primary.
        // 2. Another thread moves the endpoint to the new one, and counts a topology change.
        // 3. The attempt succeeds.
        //
        // If we read the term after step 3, this socket would appear to lead to the new primary.
        let invalidations = endpoint.invalidations();
        let term = endpoint.term();
        // Count the handshake as a pending request, so that a server that freezes during it is
        // detected as unresponsive.
        let _awaiting = endpoint.health.await_reply(Instant::now());
        let timeout = budget.connect_timeout();
        let socket = endpoint.connect(timeout).map_err(|failure| {
            if is_suspicious(&failure, timeout) && term == endpoint.term() {
                endpoint.lockout.record(&failure.error);
            }
            failure.with_delivery(Delivery::NotApplied)
        })?;
        Ok(Self {
            endpoint: endpoint.clone(),
            counter,
            lineage: Lineage {
                term,
                invalidations,
                peer: socket.peer.as_ref().map(|peer| peer.address),
            },
            socket,
            opened_at: endpoint.clock.now(),
            working: None,
            is_broken: false,
            timeout: Duration::ZERO,
            created_at: Instant::now(),
            sent_at: None,
            abandoned: VecDeque::new(),
            awaits_role: false,
            open_transaction: None,
        })
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint.address()
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether the connection can be reused and is not due for replacement.
    pub(crate) fn is_fresh(&self) -> bool {
        let endpoint = &self.endpoint;
        self.is_safe()
            && self.lineage.invalidations == endpoint.invalidations()
            && endpoint.clock.now().since(self.opened_at) < MAX_AGE
    }

    /// Whether the connection can be reused, at least as a fallback when no fresh one is available.
    pub(super) fn is_usable(&self) -> bool {
        self.is_fresh() || (self.is_safe() && self.working.is_some())
    }

    /// Whether the connection is neither broken nor obsolete.
    fn is_safe(&self) -> bool {
        let is_listed = self.socket.peer.as_ref().is_none_or(Peer::is_listed);
        !self.is_broken && is_listed && !self.has_primary_changed()
    }

    fn has_primary_changed(&self) -> bool {
        self.lineage.term != self.endpoint.term()
    }

    pub(crate) fn term(&self) -> Term {
        self.lineage.term
    }

    pub(crate) fn created_at(&self) -> Instant {
        self.created_at
    }

    /// Returns whether the server has `capability`, if that is known.
    pub(crate) fn has(&self, capability: Capability) -> Option<bool> {
        let now = self.endpoint.clock.now();
        let applies = |lineage| lineage == self.lineage;
        self.endpoint.capabilities.get(capability, now, applies)
    }

    pub(crate) fn record(&self, capability: Capability, is_present: bool) {
        self.endpoint.capabilities.record(Answer {
            capability,
            is_present,
            lineage: self.lineage,
            received_at: self.endpoint.clock.now(),
        });
    }

    /// Whether the server may have closed the socket. Call this only between requests.
    pub(crate) fn may_be_closed(&mut self) -> bool {
        self.has_hung_up() || self.received_at().elapsed() >= MAX_IDLE
    }

    /// Whether the server has just served this socket. Call this only between requests.
    pub(crate) fn has_just_worked(&mut self) -> bool {
        self.working.is_some() && !self.may_be_closed()
    }

    /// Counts a hangup as the failure that a request would have met. This is for a connection that
    /// is replaced because of its age, whose successor would otherwise inherit its [`Lineage`].
    pub(super) fn record_hangup(&mut self) {
        if self.has_hung_up() {
            self.endpoint
                .invalidate_connections(self.lineage.invalidations);
        }
    }

    /// No reply is awaited between requests, so a readable socket suggests that the server has hung
    /// up. A new socket is an exception, because TLS sends session tickets after the handshake.
    fn has_hung_up(&mut self) -> bool {
        self.working.is_some() && self.socket.is_readable()
    }

    /// Returns when bytes last arrived.
    pub(crate) fn received_at(&mut self) -> Instant {
        self.socket.received_at()
    }

    /// Checks the connection with a `PING`. An error reply passes if it leaves the socket open.
    pub(crate) fn check_alive(&mut self, budget: Budget) -> Result<(), Failure> {
        match self.ping(budget) {
            // Whatever became of the `PING`, the caller's own request has not been sent.
            Err(failure) if self.is_broken || failure.cause == Cause::TimedOut => {
                Err(failure.with_delivery(Delivery::NotApplied))
            }
            _ => Ok(()),
        }
    }

    /// Sends a packed request. An error reply is a [`Failure`].
    pub(crate) fn send(&mut self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        let sent_at = Instant::now();
        self.write(request)?;
        self.receive(Some(sent_at), budget)
    }

    /// Reads one reply, and turns an error reply into a [`Failure`]. `sent_at` is when the request
    /// was written, unless the wait for this reply says nothing about the link.
    pub(crate) fn receive(
        &mut self,
        sent_at: Option<Instant>,
        budget: Budget,
    ) -> Result<Value, Failure> {
        self.expect(sent_at, budget);
        let remaining = budget.remaining().max(MIN_TIMEOUT);
        let reply = if remaining >= self.min_timeout() {
            self.read()?
        } else {
            self.read_within(remaining)?
                .ok_or_else(|| self.abandon(remaining))?
        };
        self.check(reply)
    }

    /// Like [`receive`](Self::receive), for a command that may block for so long that the wait must
    /// not count as a stall.
    pub(crate) fn receive_slow(&mut self, timeout: Duration) -> Result<Value, Failure> {
        let received = self.recv(timeout);
        let reply = self
            .on_received(received)?
            .ok_or_else(|| self.time_out(timeout))?;
        self.check(reply)
    }

    /// Turns an error reply into a [`Failure`].
    pub(crate) fn check(&mut self, reply: Value) -> Result<Value, Failure> {
        reply
            .extract_error()
            .map_err(|error| self.handle_error(error))
    }

    /// Sends a request that a proxy may answer by hanging up, and returns `None` if it does. Unlike
    /// other hangups, that closes only this socket, and does not count against the node.
    ///
    /// A `PING` follows in the same round trip, to notice a hangup that comes after an error reply.
    pub(crate) fn probe(
        &mut self,
        request: &[u8],
        budget: Budget,
    ) -> Result<Option<Value>, Failure> {
        let ping = redis::cmd("PING").get_packed_command();
        self.begin(&[request, &ping].concat(), budget)?;
        let Some(reply) = self.read_unless_hung_up()? else {
            return Ok(None);
        };
        let reply = self.check(reply);
        if !self.is_broken && self.read_unless_hung_up()?.is_none() {
            return Ok(None);
        }
        reply.map(Some)
    }

    fn read_unless_hung_up(&mut self) -> Result<Option<Value>, Failure> {
        let awaiting = self.await_reply();
        let received = self.recv(self.timeout);
        drop(awaiting);
        if matches!(&received, Err(error) if error.is_connection_dropped()) {
            self.close();
            return Ok(None);
        }
        match self.on_received(received)? {
            Some(reply) => Ok(Some(reply)),
            None => Err(self.time_out(self.timeout)),
        }
    }

    /// Stops waiting for a reply, which the socket's next user then skips.
    ///
    /// This is for a caller whose deadline comes before the [minimum timeout](Self::min_timeout).
    /// It must not wait that long, but must not close the socket either, unless an earlier reply
    /// has been missing for that long by now.
    fn abandon(&mut self, waited: Duration) -> Failure {
        self.abandoned.push_back(Instant::now());
        if self.abandoned[0].elapsed() >= self.min_timeout() {
            return self.time_out(self.min_timeout());
        }
        let failure = self.endpoint.timed_out(Delivery::MaybeApplied);
        failure.with_limit(Limit::Io(waited))
    }

    /// Sends a pipeline. Error replies are returned as values.
    pub(crate) fn send_pipeline(
        &mut self,
        pipeline: &redis::Pipeline,
        budget: Budget,
    ) -> Result<Vec<Value>, Failure> {
        self.begin(&pipeline.get_packed_pipeline(), budget)?;
        (0..pipeline.len()).map(|_| self.read()).collect()
    }

    /// Cancels any pending `WATCH` or `MULTI`, and closes the socket only if that fails. Always
    /// closing it would be simpler, but the server may not accept a new connection.
    pub(crate) fn reset(&mut self, budget: Budget) {
        let replies = self.send_pipeline(redis::pipe().cmd("DISCARD").cmd("UNWATCH"), budget);
        // Inside a `MULTI`, the reply would be `QUEUED`.
        if !matches!(replies.as_deref(), Ok([_, Value::Okay])) {
            self.close();
        }
    }

    /// Frees the memory that a large reply has taken. Call this only between requests.
    pub(crate) fn free_buffer(&mut self) {
        if self.abandoned.is_empty() && !self.awaits_role {
            self.socket.free_buffer();
        }
    }

    /// Leaves the socket inside the `MULTI` that ends `request`, for a commit that may follow.
    pub(crate) fn leave_open(&mut self, request: Vec<u8>, replies: Vec<Value>) {
        self.open_transaction = Some(OpenTransaction {
            request,
            replies,
            answered_at: self.endpoint.clock.now(),
        });
    }

    /// Takes over the open transaction if it `suits` the caller, who then has to end it. Returns
    /// whether it has.
    ///
    /// The first half also shows that the socket works. An `EXEC` on one that has died since would
    /// be indeterminate, so this does not trust an old reply.
    pub(crate) fn resume(&mut self, suits: impl FnOnce(&OpenTransaction) -> bool) -> bool {
        let can_resume = self.open_transaction.as_ref().is_some_and(|open| {
            self.endpoint.clock.now().since(open.answered_at) < MAX_OPEN_TIME && suits(open)
        }) && !self.has_hung_up();
        if can_resume {
            self.open_transaction = None;
        }
        can_resume
    }

    /// Ends all use of the socket. Its descriptor is closed once the connection is dropped, or is
    /// returned to its pool.
    pub(crate) fn close(&mut self) {
        self.is_broken = true;
        self.working = None;
    }

    /// Closes the socket after a malformed reply, because later replies might be matched to the
    /// wrong requests.
    pub(crate) fn close_if_malformed<T>(
        &mut self,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        if matches!(&result, Err(failure) if failure.cause == Cause::Malformed) {
            self.close();
        }
        result
    }

    /// Closes the socket, because it leads to the wrong server. The node's other sockets become
    /// obsolete, and the next one tries the host's other addresses first.
    pub(crate) fn reject_peer(&mut self) {
        self.avoid_peer();
        self.endpoint.record_topology_change();
        self.close();
    }

    fn avoid_peer(&self) {
        if let Some(peer) = &self.socket.peer {
            peer.avoid();
        }
    }

    /// Returns the next pub/sub message, or `None` after `timeout` or another kind of reply.
    pub(crate) fn next_message(&mut self, timeout: Duration) -> Result<Option<Msg>, Failure> {
        let received = self.recv(timeout);
        Ok(self.on_received(received)?.and_then(Msg::from_owned_value))
    }

    /// Checks that a subscription is alive. Returns a message if one arrives ahead of the reply.
    pub(crate) fn ping_subscription(&mut self, budget: Budget) -> Result<Option<Msg>, Failure> {
        self.begin(&redis::cmd("PING").get_packed_command(), budget)?;
        // An error reply is a sign of life too.
        self.read().map(Msg::from_owned_value)
    }

    /// Returns the round-trip time of a `PING`.
    pub(crate) fn ping(&mut self, budget: Budget) -> Result<Duration, Failure> {
        let start = Instant::now();
        self.send(&redis::cmd("PING").get_packed_command(), budget)?;
        Ok(start.elapsed())
    }

    /// Returns the shortest timeout that may close this socket.
    ///
    /// A timeout closes the socket, and during a lockout no new one can be opened. A caller with a
    /// very short timeout could thus close the last connection that can renew leases. To prevent
    /// that, the minimum is higher during a lockout.
    pub(crate) fn min_timeout(&self) -> Duration {
        if self.working.is_some() && self.endpoint.lockout.is_active() {
            MIN_MEANINGFUL_TIMEOUT
        } else {
            MIN_TIMEOUT
        }
    }

    /// Writes `request`, and sets the timeout for reading its replies.
    fn begin(&mut self, request: &[u8], budget: Budget) -> Result<(), Failure> {
        self.expect(Some(Instant::now()), budget);
        self.write(request)
    }

    fn expect(&mut self, sent_at: Option<Instant>, budget: Budget) {
        self.timeout = budget.io_timeout().max(self.min_timeout());
        self.sent_at = sent_at;
    }

    /// Writes `request` without waiting.
    pub(crate) fn write(&mut self, request: &[u8]) -> Result<(), Failure> {
        if self.is_broken {
            return Err(Failure::closed(&self.address()).with_delivery(Delivery::NotApplied));
        }
        let sent = if self.open_transaction.take().is_some() {
            // An ACL may deny `DISCARD`, but this socket has just used `EXEC`. That ends the `MULTI`
            // and the `WATCH` even if the server rejects it, so its reply does not matter.
            self.abandoned.push_back(Instant::now());
            let exec = redis::cmd("EXEC").get_packed_command();
            self.socket.send(&[&exec, request].concat())
        } else {
            self.socket.send(request)
        };
        sent.map_err(|error| self.handle_error(error))
    }

    /// Reads one reply. An error reply is returned as a value.
    fn read(&mut self) -> Result<Value, Failure> {
        self.read_within(self.timeout)?
            .ok_or_else(|| self.time_out(self.timeout))
    }

    /// Like [`read`](Self::read), but returns `None` if no bytes move for `timeout`. The
    /// socket then stays open, and the call can be repeated.
    pub(crate) fn read_within(&mut self, timeout: Duration) -> Result<Option<Value>, Failure> {
        let awaiting = self.await_reply();
        let received = self.recv(timeout);
        drop(awaiting);
        self.on_received(received)
    }

    /// Like [`receive`](Self::receive), but returns `None` instead of waiting.
    pub(crate) fn try_read(&mut self, sent_at: Option<Instant>) -> Result<Option<Value>, Failure> {
        self.sent_at = sent_at;
        let received = self.recv(Duration::ZERO);
        let reply = self.on_received(received)?;
        reply.map(|reply| self.check(reply)).transpose()
    }

    /// Reads the next reply that has not been abandoned.
    fn recv(&mut self, timeout: Duration) -> RedisResult<Value> {
        if self.awaits_role {
            let received = self.socket.recv(timeout);
            if matches!(&received, Err(error) if error.is_connection_dropped()) {
                self.record(Capability::HelloFirst, false);
            }
            role::conclude(received)?;
            self.awaits_role = false;
        }
        while !self.abandoned.is_empty() {
            self.socket.recv(timeout)?;
            self.abandoned.pop_front();
        }
        self.socket.recv(timeout)
    }

    /// Blocks until [`try_read`](Self::try_read) is worth calling, `poller` is woken, or `deadline`
    /// passes. No reply may be buffered, as after the first write or after `try_read` found none.
    pub(crate) fn wait(
        &mut self,
        poller: &mut mio::Poll,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let _awaiting = self.await_reply();
        self.socket
            .wait(poller, deadline)
            .map_err(|error| self.handle_error(error.into()))
    }

    /// Records a pending reply until the result is dropped, so that an unresponsive node can be
    /// detected. A former primary is exempt, because its silence says nothing about the new one.
    fn await_reply(&self) -> Option<Counted> {
        if self.has_primary_changed() {
            return None;
        }
        Some(self.endpoint.health.await_reply(Instant::now()))
    }

    /// Updates the node's health with the result of a read. Returns `None` if that has timed out.
    fn on_received(&mut self, received: RedisResult<Value>) -> Result<Option<Value>, Failure> {
        let reply = match received {
            Ok(reply) => reply,
            Err(error) if error.is_timeout() => return Ok(None),
            Err(error) => return Err(self.handle_error(error)),
        };
        let sent_at = self.sent_at.take();
        if self.has_primary_changed() {
            // The reply says nothing about the server that the node leads to now.
            return Ok(Some(reply));
        }
        self.endpoint.health.record_reply(sent_at, Instant::now());
        if self.working.is_none() && !matches!(reply, Value::ServerError(_)) {
            self.working = Some(self.counter.add());
            self.endpoint.lockout.clear();
        }
        Ok(Some(reply))
    }

    /// Closes the socket, because nothing has arrived for `timeout`.
    pub(crate) fn time_out(&mut self, timeout: Duration) -> Failure {
        self.timeout = timeout;
        self.handle_error(io::Error::from(io::ErrorKind::TimedOut).into())
    }

    /// Classifies `error`, and updates the state of this connection and of the node's others.
    ///
    /// The socket is closed unless the server has replied and would serve another request. After a
    /// timeout, the reply may still arrive, and the next request would take it for its own.
    ///
    /// | Failure (the first row that applies) | This socket | The others |
    /// |---|---|---|
    /// | An ordinary error reply | Stays open | Are unaffected |
    /// | Any, after the primary has changed | Is closed | Are unaffected |
    /// | The server says that it is a replica | Is closed | Become obsolete |
    /// | A timeout below [`MIN_MEANINGFUL_TIMEOUT`] | Is closed | Are unaffected |
    /// | Any, before the socket has served a request | Is closed | Are shared, as a lockout begins |
    /// | Any other | Is closed | Become stale |
    pub(crate) fn handle_error(&mut self, error: RedisError) -> Failure {
        let endpoint = &self.endpoint;
        let is_reply = error.code().is_some();
        let is_replica = is_from_replica(&error);
        let mut failure = endpoint.classify(error.clone());
        if is_reply && failure.cause != Cause::Disconnected {
            return failure;
        }
        if !is_reply && !failure.is_transient() && self.working.is_some() {
            // A TLS alert can mean a rejected certificate, which is permanent. This socket has
            // already worked, so treat the error as an ordinary disconnect.
            failure = Failure::disconnected(&endpoint.address(), error);
        }
        let failure = endpoint.explain(failure, Limit::Io(self.timeout));
        if self.has_primary_changed() || !is_suspicious(&failure, self.timeout) {
            // This says nothing about the other sockets.
            self.close();
            return failure;
        }
        if is_replica {
            self.reject_peer();
        } else if self.working.is_none() {
            // The server accepts connections but does not serve them. Older ones may work.
            self.avoid_peer();
            endpoint.lockout.record(&failure.error);
        } else {
            // A healthy server also closes idle connections, so only a timeout counts against its
            // address.
            if failure.cause == Cause::TimedOut {
                self.avoid_peer();
            }
            endpoint.invalidate_connections(self.lineage.invalidations);
        }
        self.close();
        failure
    }
}

/// Whether `failure` is likely to affect other connections too.
fn is_suspicious(failure: &Failure, timeout: Duration) -> bool {
    failure.cause != Cause::TimedOut || timeout >= MIN_MEANINGFUL_TIMEOUT
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::error::Error;
    use crate::transport::budget::Timeouts;
    use crate::transport::connection::tls::Tls;

    #[test]
    fn only_a_short_timeout_says_nothing_about_other_connections() {
        let failure =
            |cause| Failure::maybe_applied(Error::unavailable("failed")).with_cause(cause);
        let short = MIN_MEANINGFUL_TIMEOUT / 2;
        let long = MIN_MEANINGFUL_TIMEOUT;
        assert!(!is_suspicious(&failure(Cause::TimedOut), short));
        assert!(is_suspicious(&failure(Cause::TimedOut), long));
        assert!(is_suspicious(&failure(Cause::Disconnected), short));
    }

    /// Clients of redis-py stayed on the old server after its address was reassigned.
    /// See <https://github.com/redis/redis-py/issues/1764>.
    #[test]
    fn connection_is_unusable_after_max_age() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}/", listener.local_addr().unwrap());
        let endpoint = Arc::new(Endpoint::parse(&url, &Tls::default()).unwrap());
        let timeout = Duration::from_secs(10);
        let timeouts = Timeouts {
            connect: timeout,
            io: timeout,
        };
        let connection =
            Connection::open(&endpoint, Counter::default(), timeouts.budget()).unwrap();
        assert!(connection.is_fresh());
        connection.endpoint.clock.advance(Duration::from_secs(300));
        assert!(!connection.is_fresh());
    }
}
