//! A client's connection and the matching connection to the server, with a thread for each
//! direction.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use super::replies::{Fate, Pending, Replies};
use super::resp;
use super::rules::{Action, Request, Rule};
use super::shared::Shared;

const CONNECT_BOUND: Duration = Duration::from_secs(2);
const DELIVERY_BOUND: Duration = Duration::from_secs(10);
const CHUNK: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Link {
    id: u64,
    client: TcpStream,
    upstream: OnceLock<TcpStream>,
    pub(super) client_gone: AtomicBool,
    closed: AtomicBool,
    /// It stays open, but nothing passes any more.
    pub(super) is_forgotten: AtomicBool,
    replies: Mutex<Replies>,
    /// A reply was lost. Later replies are lost, too, because replies arrive in order or not at
    /// all.
    is_mute: AtomicBool,
    /// Whether this is a connection of a sentinel, and not of a client.
    pub(super) is_sentinel: AtomicBool,
}

impl Link {
    pub(super) fn new(id: u64, client: TcpStream) -> Link {
        Link {
            id,
            client,
            upstream: OnceLock::new(),
            client_gone: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            is_forgotten: AtomicBool::new(false),
            replies: Mutex::default(),
            is_mute: AtomicBool::new(false),
            is_sentinel: AtomicBool::new(false),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Closes both sides. The shutdown wakes threads that read or write.
    pub(super) fn close(&self, shared: &Shared) {
        self.closed.store(true, Ordering::SeqCst);
        self.hang_up(shared);
        if let Some(upstream) = self.upstream.get() {
            let _ = upstream.shutdown(Shutdown::Both);
        }
    }

    /// Closes only the client's side. The server still executes the requests that it has received.
    fn hang_up(&self, shared: &Shared) {
        let _ = self.client.shutdown(Shutdown::Both);
        self.client_gone.store(true, Ordering::SeqCst);
        shared.change(|_| ());
    }

    /// Serves the connection until both sides are closed.
    pub(super) fn run(self: &Arc<Link>, shared: &Arc<Shared>) {
        if let Ok(upstream) = TcpStream::connect_timeout(&shared.upstream, CONNECT_BOUND) {
            let _ = upstream.set_nodelay(true);
            let upstream = self.upstream.get_or_init(|| upstream);
            if self.is_closed() {
                self.close(shared);
            }
            thread::scope(|scope| {
                scope.spawn(|| serve_replies(shared, self, upstream));
                serve_requests(shared, self, upstream);
            });
        }
        self.close(shared);
        shared.change(|state| state.links.remove(&self.id));
    }
}

fn serve_requests(shared: &Shared, link: &Link, upstream: &TcpStream) {
    let mut requests = Requests {
        shared,
        link,
        upstream,
        out: Vec::new(),
        held: Vec::new(),
    };
    let mut bytes = Vec::new();
    let mut chunk = vec![0; CHUNK];
    while let Ok(n @ 1..) = (&link.client).read(&mut chunk) {
        bytes.extend_from_slice(&chunk[..n]);
        if !shared.pass(link) || !requests.take(&mut bytes) {
            break;
        }
    }
    link.hang_up(shared);
    requests.replay();
    // The server executes the remaining requests, replies and closes.
    let _ = upstream.shutdown(Shutdown::Write);
}

struct Requests<'a> {
    shared: &'a Shared,
    link: &'a Link,
    upstream: &'a TcpStream,
    /// Not written yet, so that requests that arrived together leave together.
    out: Vec<u8>,
    held: Vec<(Arc<Request>, Vec<u8>)>,
}

impl Requests<'_> {
    /// Handles the complete requests and keeps the rest. Returns false if the connection must end.
    fn take(&mut self, bytes: &mut Vec<u8>) -> bool {
        let mut commands = Vec::new();
        let mut at = 0;
        let well_formed = loop {
            match resp::request(&bytes[at..]) {
                Ok(Some((args, length))) => {
                    let raw = bytes[at..at + length].to_vec();
                    at += length;
                    if !args.is_empty() {
                        commands.push((Arc::new(Request::new(args)), raw));
                    }
                }
                Ok(None) => break true,
                Err(resp::Malformed) => break false,
            }
        };
        bytes.drain(..at);
        if commands.iter().any(|(command, _)| is_of_sentinel(command)) {
            self.link.is_sentinel.store(true, Ordering::SeqCst);
            self.shared.forget_connection();
        }
        if self.link.is_sentinel.load(Ordering::SeqCst) {
            for (command, raw) in commands {
                self.forward(&command, &raw, Fate::Relay, None);
            }
            return self.flush() && well_formed;
        }
        // Commands that arrive together, or before the last reply, are one round trip.
        let new_round_trip = !commands.is_empty() && self.link.replies.lock().is_empty();
        if new_round_trip {
            self.link.is_mute.store(false, Ordering::SeqCst);
        }
        let logged: Vec<_> = commands
            .iter()
            .map(|(command, _)| Arc::clone(command))
            .collect();
        self.shared.log(&logged, new_round_trip);
        commands
            .into_iter()
            .all(|(command, raw)| self.one(command, raw))
            && self.flush()
            && well_formed
    }

    fn one(&mut self, command: Arc<Request>, raw: Vec<u8>) -> bool {
        if !self.held.is_empty() {
            self.hold(command, raw);
            return true;
        }
        let Some((rule, action)) = self.shared.fault(&command) else {
            self.forward(&command, &raw, Fate::Relay, None);
            return true;
        };
        match action {
            Action::DropRequest => {
                self.link.is_mute.store(true, Ordering::SeqCst);
                self.shared.hit(Some(&rule));
            }
            Action::DropReply => self.forward(&command, &raw, Fate::Drop, Some(rule)),
            Action::DisconnectBeforeRequest => {
                self.flush();
                self.shared.hit(Some(&rule));
                return false;
            }
            Action::DisconnectBeforeReply => self.forward(&command, &raw, Fate::Cut, Some(rule)),
            Action::DelayRequest(delay) => {
                self.flush();
                self.shared.hit(Some(&rule));
                if !self.shared.delay(self.link, delay) {
                    return false;
                }
                self.forward(&command, &raw, Fate::Relay, None);
            }
            Action::DelayReply(delay) => {
                self.forward(&command, &raw, Fate::Delay(delay), Some(rule))
            }
            Action::DuplicateRequest => {
                self.forward(&command, &raw, Fate::Stash, None);
                self.forward(&command, &raw, Fate::Unstash, Some(rule));
            }
            Action::DeliverAfterClose => {
                self.hold(command, raw);
                self.shared.hit(Some(&rule));
            }
            Action::ReplaceReply(bytes) => {
                self.forward(&command, &raw, Fate::Replace(bytes), Some(rule))
            }
        }
        true
    }

    fn forward(&mut self, command: &Request, raw: &[u8], fate: Fate, rule: Option<Arc<Rule>>) {
        self.link
            .replies
            .lock()
            .push(Pending::new(command, fate, rule));
        self.out.extend_from_slice(raw);
    }

    fn flush(&mut self) -> bool {
        let out = std::mem::take(&mut self.out);
        out.is_empty()
            || self.shared.pass(self.link) && (&mut &*self.upstream).write_all(&out).is_ok()
    }

    fn hold(&mut self, command: Arc<Request>, raw: Vec<u8>) {
        self.held.push((command, raw));
    }

    /// Sends a copy of a recorded request to the server, simulating late delivery.
    fn replay(&mut self) {
        if self.held.is_empty() {
            return;
        }
        for (command, raw) in std::mem::take(&mut self.held) {
            self.forward(&command, &raw, Fate::Delivered, None);
        }
        // Wait for the replies before closing, because a server cancels a blocked command when its
        // client hangs up.
        if self.flush() {
            let link = self.link;
            self.shared.wait_until(DELIVERY_BOUND, |_| {
                link.is_closed() || link.replies.lock().is_empty()
            });
        }
    }
}

/// Sentinels name their connection before they send anything else.
fn is_of_sentinel(command: &Request) -> bool {
    command.name() == "CLIENT"
        && command
            .args
            .get(2)
            .is_some_and(|name| name.starts_with(b"sentinel-"))
}

fn serve_replies(shared: &Shared, link: &Link, upstream: &TcpStream) {
    let mut replies = AnsweredTo {
        shared,
        link,
        stash: Vec::new(),
    };
    let mut bytes = Vec::new();
    let mut chunk = vec![0; CHUNK];
    while let Ok(n @ 1..) = (&mut &*upstream).read(&mut chunk) {
        bytes.extend_from_slice(&chunk[..n]);
        let mut at = 0;
        let well_formed = loop {
            match resp::reply(&bytes[at..]) {
                Ok(Some(length)) => {
                    if !replies.one(&bytes[at..at + length]) {
                        break false;
                    }
                    at += length;
                }
                Ok(None) => break true,
                Err(resp::Malformed) => break false,
            }
        };
        bytes.drain(..at);
        if !well_formed {
            break;
        }
    }
    link.close(shared);
}

struct AnsweredTo<'a> {
    shared: &'a Shared,
    link: &'a Link,
    stash: Vec<u8>,
}

impl AnsweredTo<'_> {
    /// Returns false if the link was closed.
    fn one(&mut self, reply: &[u8]) -> bool {
        let Some(answer) = self.link.replies.lock().fate_of(reply) else {
            return self.send(reply);
        };
        let hit = || self.shared.hit(answer.rule.as_ref());
        let settle = || self.link.replies.lock().settle();
        match answer.fate {
            Fate::Relay => {
                settle();
                return self.answer(reply);
            }
            Fate::Drop => {
                self.link.is_mute.store(true, Ordering::SeqCst);
                hit();
                settle();
            }
            Fate::Cut => {
                hit();
                settle();
                self.link.hang_up(self.shared);
            }
            Fate::Delay(delay) => {
                hit();
                if !self.shared.delay(self.link, delay) {
                    return false;
                }
                settle();
                return self.answer(reply);
            }
            Fate::Replace(bytes) => {
                hit();
                settle();
                return self.answer(&bytes);
            }
            Fate::Stash => {
                settle();
                self.stash.extend_from_slice(reply);
            }
            Fate::Unstash => {
                hit();
                settle();
                if answer.is_last {
                    let stash = std::mem::take(&mut self.stash);
                    return self.answer(&stash);
                }
            }
            Fate::Delivered => settle(),
        }
        true
    }

    fn answer(&self, reply: &[u8]) -> bool {
        self.link.is_mute.load(Ordering::SeqCst) || self.send(reply)
    }

    fn send(&self, reply: &[u8]) -> bool {
        if !self.shared.pass(self.link) {
            return false;
        }
        // If the client has hung up, it misses the reply. The requests that it sent before are
        // still executed.
        let _ = (&self.link.client).write_all(reply);
        true
    }
}
