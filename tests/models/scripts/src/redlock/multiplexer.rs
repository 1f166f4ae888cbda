//! Mirrors `node/multiplexer`: requests are written at once, and their replies are matched in order.
//! If the socket breaks or stays silent, everything in flight fails, but may still arrive.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use super::network::{Hangup, Link, Socket};
use super::node::{Failure, Outcome, Request};
use super::voter::{IO_TIMEOUT, Report};
use super::world::World;
use crate::timing::MIN_MEANINGFUL_TIMEOUT;

/// The last two round-trip times of a node.
#[derive(Default)]
pub(super) struct RoundTrips(Cell<[Option<Duration>; 2]>);

impl RoundTrips {
    pub(super) fn shortest(&self) -> Duration {
        self.0.get().into_iter().flatten().min().unwrap_or_default()
    }

    fn record(&self, round_trip: Duration) {
        let [_, last] = self.0.get();
        self.0.set([last, Some(round_trip)]);
    }
}

struct Entry {
    request: Request,
    deadline: Instant,
    written_at: Instant,
    is_resend: bool,
    report: Box<dyn Report>,
}

impl Entry {
    fn is_cleanup(&self) -> bool {
        matches!(self.request.script, "redlock/release" | "redlock/rollback")
    }

    fn is_renewal(&self) -> bool {
        self.request.script == "mutex/renew"
    }

    fn is_retry_safe(&self) -> bool {
        self.is_cleanup() || self.is_renewal() || self.request.script == "redlock/raise_token"
    }

    /// Returns how long the socket may be silent. A caller that gives up sooner leaves it open.
    fn timeout(&self, world: &World) -> Duration {
        if self.is_renewal() {
            world.scenario.ttl / 6
        } else {
            IO_TIMEOUT
        }
    }

    fn finish(self, world: &World, outcome: Outcome) {
        match outcome {
            Err(_) if self.is_resend => (self.report)(world, Err(Failure::MaybeApplied)),
            outcome => (self.report)(world, outcome),
        }
    }
}

pub(super) struct Multiplexer {
    link: Link,
    round_trips: Rc<RoundTrips>,
    connection: RefCell<Weak<Connection>>,
}

impl Multiplexer {
    pub(super) fn new(link: Link, round_trips: Rc<RoundTrips>) -> Rc<Self> {
        Rc::new(Self {
            link,
            round_trips,
            connection: RefCell::default(),
        })
    }

    /// Writes `request` behind the earlier ones. The result may come after the `deadline`.
    pub(super) fn submit(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        deadline: Instant,
        report: impl Report,
    ) {
        let entry = Entry {
            request,
            deadline,
            written_at: world.now(),
            is_resend: false,
            report: Box::new(report),
        };
        self.send(world, entry);
    }

    fn send(self: &Rc<Self>, world: &World, entry: Entry) {
        if world.clients[self.link.client].has_crashed.get() {
            return;
        }
        if entry.is_cleanup() || world.now() < entry.deadline {
            self.connect(world).write(world, entry);
        } else {
            world.after(Duration::ZERO, |w| {
                entry.finish(w, Err(Failure::NotApplied))
            });
        }
    }

    fn connect(self: &Rc<Self>, world: &World) -> Rc<Connection> {
        if let Some(connection) = self.connection.borrow().upgrade()
            && !connection.in_flight.borrow().is_empty()
        {
            return connection;
        }
        let connection = Rc::new(Connection {
            multiplexer: self.clone(),
            socket: Socket::open(world, self.link),
            in_flight: RefCell::default(),
            received_at: Cell::new(world.now()),
        });
        self.connection.replace(Rc::downgrade(&connection));
        connection
    }
}

/// A borrowed socket. Once nothing is in flight, it is never used again, so late events do nothing.
struct Connection {
    multiplexer: Rc<Multiplexer>,
    socket: Rc<Socket>,
    in_flight: RefCell<VecDeque<Entry>>,
    received_at: Cell<Instant>,
}

impl Connection {
    fn write(self: Rc<Self>, world: &World, entry: Entry) {
        let connection = self.clone();
        let on_event = move |world: &World, event| match event {
            Ok(outcome) => connection.dispatch(world, outcome),
            Err(hangup) => connection.fail_in_flight(world, hangup),
        };
        self.socket
            .write(world, entry.request.clone(), false, Rc::new(on_event));
        self.in_flight.borrow_mut().push_back(entry);
        self.watch_for_silence(world);
    }

    fn dispatch(self: &Rc<Self>, world: &World, outcome: Outcome) {
        let Some(entry) = self.in_flight.borrow_mut().pop_front() else {
            return;
        };
        self.received_at.set(world.now());
        let round_trip = world.now() - entry.written_at;
        self.multiplexer.round_trips.record(round_trip);
        self.watch_for_silence(world);
        entry.finish(world, outcome);
    }

    fn fail_in_flight(&self, world: &World, mut hangup: Hangup) {
        let mut failed = Vec::new();
        for mut entry in self.in_flight.take() {
            let may_resend = hangup == Hangup::Reset && entry.is_retry_safe() && !entry.is_resend;
            // The renewals behind one that has timed out are resent.
            if entry.is_renewal() && hangup == Hangup::TimedOut {
                hangup = Hangup::Reset;
            }
            if may_resend {
                entry.is_resend = true;
                entry.written_at = world.now();
                self.multiplexer.send(world, entry);
            } else {
                failed.push(entry);
            }
        }
        // A report may submit requests, which must follow the resends.
        for entry in failed {
            entry.finish(world, Err(hangup.into()));
        }
    }

    fn watch_for_silence(self: &Rc<Self>, world: &World) {
        let Some(limit) = self.silence_limit(world) else {
            return;
        };
        let connection = self.clone();
        world.after(
            limit.saturating_duration_since(world.now()),
            move |w| match connection.silence_limit(w) {
                Some(limit) if limit <= w.now() => connection.fail_in_flight(w, Hangup::TimedOut),
                _ => connection.watch_for_silence(w),
            },
        );
    }

    /// Returns when the most urgent request closes the socket, unless a reply arrives.
    fn silence_limit(&self, world: &World) -> Option<Instant> {
        let in_flight = self.in_flight.borrow();
        let longest = in_flight.iter().map(|entry| entry.timeout(world)).max()?;
        let latency = self.multiplexer.round_trips.shortest();
        let floor = longest.min(MIN_MEANINGFUL_TIMEOUT + 2 * latency);
        let end = |entry: &Entry| {
            entry.written_at.max(self.received_at.get()) + entry.timeout(world).max(floor)
        };
        in_flight.iter().map(end).min()
    }
}
