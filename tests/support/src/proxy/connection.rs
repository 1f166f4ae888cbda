//! A proxied connection, with one forwarding thread per direction.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{mem, thread};

use parking_lot::Mutex;

use super::replies::{PendingReply, ReplyAction, ReplyTracker};
use super::resp;
use super::rules::{Action, Request, Rule};
use super::shared::Shared;
use crate::script_source;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
const READ_SIZE: usize = 64 << 10;
/// Takes the place of a request that is not forwarded, which keeps the replies in order.
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

#[derive(Debug)]
pub(super) struct Connection {
    client: TcpStream,
    upstream: OnceLock<TcpStream>,
    replies: Mutex<ReplyTracker>,
    client_closed: AtomicBool,
    closed: AtomicBool,
    black_holed: AtomicBool,
    /// Set by a dropped reply. TCP cannot lose one message and deliver the next.
    suppress_replies: AtomicBool,
    from_sentinel: AtomicBool,
}

impl Connection {
    pub(super) fn new(client: TcpStream) -> Connection {
        let _ = client.set_nodelay(true);
        Connection {
            client,
            upstream: OnceLock::new(),
            replies: Mutex::default(),
            client_closed: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            black_holed: AtomicBool::new(false),
            suppress_replies: AtomicBool::new(false),
            from_sentinel: AtomicBool::new(false),
        }
    }

    pub(super) fn is_sentinel(&self) -> bool {
        self.from_sentinel.load(Ordering::SeqCst)
    }

    pub(super) fn is_open_client(&self) -> bool {
        !self.is_sentinel() && !self.client_closed.load(Ordering::SeqCst)
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Stops forwarding permanently, but leaves both sockets open.
    pub(super) fn black_hole(&self) {
        self.black_holed.store(true, Ordering::SeqCst);
    }

    /// Shuts down both sockets, which unblocks the forwarding threads.
    pub(super) fn close(&self, shared: &Shared) {
        self.closed.store(true, Ordering::SeqCst);
        self.close_client(shared);
        if let Some(upstream) = self.upstream.get() {
            let _ = upstream.shutdown(Shutdown::Both);
        }
    }

    /// Disconnects only the client, so the server still executes requests that are in flight.
    fn close_client(&self, shared: &Shared) {
        let _ = self.client.shutdown(Shutdown::Both);
        self.client_closed.store(true, Ordering::SeqCst);
        // Wake threads that are blocked in a delay or a black hole.
        shared.update(|_| ());
    }

    /// Forwards traffic until both sides are closed.
    pub(super) fn run(&self, shared: &Shared) {
        if let Ok(upstream) = TcpStream::connect_timeout(&shared.upstream, CONNECT_TIMEOUT) {
            let _ = upstream.set_nodelay(true);
            let upstream = self.upstream.get_or_init(|| upstream);
            // A concurrent `close` may have missed the upstream socket.
            if self.is_closed() {
                self.close(shared);
            }
            let requests = RequestForwarder {
                shared,
                conn: self,
                upstream,
                write_buffer: Vec::new(),
                deferred: Vec::new(),
                has_dropped_request: false,
                is_probing: false,
            };
            let replies = ReplyForwarder {
                shared,
                conn: self,
                buffered: Vec::new(),
            };
            thread::scope(|scope| {
                let reply_thread = scope.spawn(|| replies.run(upstream));
                requests.run();
                // The scope would wait for the thread too, but only after detaching it.
                reply_thread.join().unwrap();
            });
        }
        self.close(shared);
    }

    /// Blocks while the connection is black-holed. Fails if it is closed.
    fn wait_unblocked(&self, shared: &Shared) -> io::Result<()> {
        shared.wait_while(|state| {
            (state.black_hole || self.black_holed.load(Ordering::SeqCst)) && !self.is_closed()
        });
        self.check_open()
    }

    /// Sleeps for `duration`. Fails as soon as the connection is closed.
    fn delay(&self, shared: &Shared, duration: Duration) -> io::Result<()> {
        shared.wait_until(duration, |_| self.is_closed());
        self.check_open()
    }

    fn check_open(&self) -> io::Result<()> {
        if self.is_closed() {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

/// Passes the unconsumed input to `consume` after every read, until EOF or the first error.
fn read_loop(
    shared: &Shared,
    mut stream: &TcpStream,
    mut consume: impl FnMut(&mut &[u8]) -> io::Result<()>,
) {
    let mut buffer = Vec::new();
    let mut chunk = vec![0; READ_SIZE];
    loop {
        let n = match stream.read(&mut chunk) {
            Ok(n @ 1..) => n,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            _ => return,
        };
        thread::sleep(shared.read(|state| state.latency) / 2);
        buffer.extend_from_slice(&chunk[..n]);
        let mut input = buffer.as_slice();
        if consume(&mut input).is_err() {
            return;
        }
        let consumed = buffer.len() - input.len();
        buffer.drain(..consumed);
    }
}

/// The client-to-server direction.
struct RequestForwarder<'a> {
    shared: &'a Shared,
    conn: &'a Connection,
    upstream: &'a TcpStream,
    /// Keeps a pipeline in a single write.
    write_buffer: Vec<u8>,
    /// Requests withheld by [`Action::DeliverAfterClose`], with their raw bytes.
    deferred: Vec<(Arc<Request>, Vec<u8>)>,
    /// Whether the replies to all further requests are dropped. Earlier ones are still delivered.
    has_dropped_request: bool,
    /// Whether the client has begun to check that `WATCH` works, and has yet to send its `EXEC`.
    is_probing: bool,
}

impl RequestForwarder<'_> {
    fn run(mut self) {
        read_loop(self.shared, &self.conn.client, |input| {
            self.handle_batch(input)
        });
        self.conn.close_client(self.shared);
        self.deliver_deferred();
        // A half-close lets the server execute the remaining requests before it disconnects.
        let _ = self.upstream.shutdown(Shutdown::Write);
    }

    /// Consumes every complete request in `input`.
    fn handle_batch(&mut self, input: &mut &[u8]) -> io::Result<()> {
        self.conn.wait_unblocked(self.shared)?;
        let mut batch = Vec::new();
        let parsed = loop {
            match resp::next_request(input) {
                Ok(Some(raw)) => batch.extend(self.parse(raw).map(|r| (Arc::new(r), raw))),
                end => break end.map(drop),
            }
        };
        let requests = || batch.iter().map(|(request, _)| request);
        if requests().any(|request| is_sentinel_handshake(request)) {
            self.conn.from_sentinel.store(true, Ordering::SeqCst);
            self.shared.update(|state| {
                // The counter may have been reset since the connection was accepted.
                state.stats.connections = state.stats.connections.saturating_sub(1);
            });
        }
        if self.conn.is_sentinel() {
            for (request, raw) in batch {
                self.enqueue(&request, raw, ReplyAction::Forward, None);
            }
        } else {
            // Requests sent while a reply is outstanding belong to the same round trip.
            let new_round_trip = !batch.is_empty() && self.conn.replies.lock().is_empty();
            self.shared
                .update(|state| state.stats.record(requests(), new_round_trip));
            for (request, raw) in batch {
                self.handle(request, raw)?;
            }
        }
        self.flush().and(parsed)
    }

    fn parse(&mut self, raw: &[u8]) -> Option<Request> {
        let mut request = Request::parse(raw)?;
        if request.name() == "WATCH" {
            self.is_probing = request.contains(":probe");
        }
        request.is_probe = self.is_probing;
        if request.name() == "EXEC" {
            self.is_probing = false;
        }
        Some(request)
    }

    fn handle(&mut self, request: Arc<Request>, raw: &[u8]) -> io::Result<()> {
        if !self.deferred.is_empty() {
            self.deferred.push((request, raw.to_vec()));
            return Ok(());
        }
        let Some(rule) = self.shared.claim_rule(&request) else {
            self.enqueue(&request, raw, ReplyAction::Forward, None);
            return Ok(());
        };
        let on_reply = match &rule.action {
            Action::DropRequest => {
                self.has_dropped_request = true;
                rule.record_hit(self.shared);
                return Ok(());
            }
            Action::Reject => {
                let error = ReplyAction::Replace(b"-LOADING try again\r\n".to_vec());
                self.enqueue(&request, PING, error, Some(rule));
                return Ok(());
            }
            Action::Ignore => {
                let ok = ReplyAction::Replace(b"+OK\r\n".to_vec());
                self.enqueue(&request, PING, ok, Some(rule));
                return Ok(());
            }
            Action::DisconnectBeforeRequest => {
                let _ = self.flush();
                rule.record_hit(self.shared);
                return Err(ErrorKind::ConnectionAborted.into());
            }
            Action::DelayRequest(delay) => {
                let _ = self.flush();
                rule.record_hit(self.shared);
                self.conn.delay(self.shared, *delay)?;
                self.enqueue(&request, raw, ReplyAction::Forward, None);
                return Ok(());
            }
            Action::DeliverAfterClose => {
                self.deferred.push((request, raw.to_vec()));
                rule.record_hit(self.shared);
                return Ok(());
            }
            Action::DuplicateRequest => {
                self.enqueue(&request, raw, ReplyAction::Buffer, None);
                ReplyAction::SendBuffered
            }
            Action::DropReply => ReplyAction::Drop,
            Action::DisconnectBeforeReply => ReplyAction::Disconnect,
            Action::DelayReply(delay) => ReplyAction::Delay(*delay),
            Action::WithholdReply => ReplyAction::Withhold,
            Action::ReplaceReply(bytes) => ReplyAction::Replace(bytes.clone()),
            Action::EditReply(edit) => ReplyAction::Edit(*edit),
        };
        self.enqueue(&request, raw, on_reply, Some(rule));
        Ok(())
    }

    fn enqueue(
        &mut self,
        request: &Request,
        raw: &[u8],
        action: ReplyAction,
        rule: Option<Arc<Rule>>,
    ) {
        let action = if self.has_dropped_request {
            ReplyAction::Drop
        } else {
            action
        };
        let script = self.shared.script_to_load(request).filter(|_| raw != PING);
        let reply = PendingReply {
            action,
            rule,
            script,
        };
        self.conn.replies.lock().push(request, reply);
        if let Some(script) = script {
            let mut eval = redis::cmd("EVAL");
            eval.arg(script_source(script)).arg(&request.args[2..]);
            eval.write_packed_command(&mut self.write_buffer);
        } else {
            self.write_buffer.extend_from_slice(raw);
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = mem::take(&mut self.write_buffer);
        if bytes.is_empty() {
            return Ok(());
        }
        self.conn.wait_unblocked(self.shared)?;
        self.upstream.write_all(&bytes)
    }

    fn deliver_deferred(&mut self) {
        if self.deferred.is_empty() {
            return;
        }
        for (request, raw) in mem::take(&mut self.deferred) {
            self.enqueue(&request, &raw, ReplyAction::Drop, None);
        }
        // Wait for the replies, because Redis cancels a blocked command on disconnect.
        if self.flush().is_ok() {
            self.shared.wait_until(DELIVERY_TIMEOUT, |_| {
                self.conn.is_closed() || self.conn.replies.lock().is_empty()
            });
        }
    }
}

/// Sentinels start every connection with `CLIENT SETNAME sentinel-...`.
fn is_sentinel_handshake(request: &Request) -> bool {
    request.name() == "CLIENT"
        && matches!(request.args.get(2), Some(name) if name.starts_with(b"sentinel-"))
}

/// The server-to-client direction.
struct ReplyForwarder<'a> {
    shared: &'a Shared,
    conn: &'a Connection,
    /// Replies withheld by [`ReplyAction::Buffer`].
    buffered: Vec<u8>,
}

impl ReplyForwarder<'_> {
    fn run(mut self, upstream: &TcpStream) {
        read_loop(self.shared, upstream, |input| {
            while let Some(frame) = resp::next_frame(input)? {
                self.handle(frame)?;
            }
            Ok(())
        });
        self.conn.close(self.shared);
    }

    fn handle(&mut self, frame: &[u8]) -> io::Result<()> {
        let Some(reply) = self.conn.replies.lock().match_reply(frame) else {
            return self.send(frame);
        };
        // A script that the server has rejected or only queued is not in its cache.
        if let Some(script) = reply.script
            && !frame.starts_with(b"-")
            && !frame.starts_with(b"+QUEUED")
        {
            self.shared.update(|state| state.unloaded.remove(script));
        }
        if matches!(reply.action, ReplyAction::Drop) {
            self.conn.suppress_replies.store(true, Ordering::SeqCst);
        }
        if let Some(rule) = reply.rule {
            rule.record_reply(frame);
            rule.record_hit(self.shared);
            if matches!(reply.action, ReplyAction::Withhold) {
                self.shared.wait_while(|state| {
                    let is_active = state.rules.iter().any(|other| Arc::ptr_eq(other, &rule));
                    is_active && !self.conn.is_closed()
                });
            }
        }
        if let ReplyAction::Delay(delay) = reply.action {
            self.conn.delay(self.shared, delay)?;
        }
        self.conn.replies.lock().pop_completed();
        match reply.action {
            ReplyAction::Forward | ReplyAction::Delay(_) | ReplyAction::Withhold => {
                self.send_reply(frame)?
            }
            ReplyAction::Replace(bytes) => self.send_reply(&bytes)?,
            ReplyAction::Edit(edit) => self.send_reply(&edit(frame))?,
            ReplyAction::Disconnect => self.conn.close_client(self.shared),
            ReplyAction::Buffer => self.buffered.extend_from_slice(frame),
            ReplyAction::SendBuffered => {
                self.send_reply(&self.buffered)?;
                self.buffered.clear();
            }
            ReplyAction::Drop => {}
        }
        Ok(())
    }

    fn send_reply(&self, bytes: &[u8]) -> io::Result<()> {
        if self.conn.suppress_replies.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.send(bytes)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.conn.wait_unblocked(self.shared)?;
        // Ignore a disconnected client, because its remaining requests must still be executed.
        let _ = (&self.conn.client).write_all(bytes);
        Ok(())
    }
}
