//! The network between the clients and the nodes. Only messages on the same socket stay in order.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::node::{Failure, Outcome, Request};
use super::scenario::Health;
use super::world::World;

#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) client: usize,
    pub(super) node: usize,
}

impl Link {
    fn latency(self, world: &World) -> Duration {
        let shortest = world.scenario.links[self.client][self.node];
        world.random.duration(shortest..shortest * 5 / 4)
    }

    /// Returns how long a message takes, or `None` if it is lost.
    pub(super) fn transit(self, world: &World) -> Option<Duration> {
        if world.strikes(world.scenario.faults.loss) {
            None
        } else if world.strikes(world.scenario.faults.delay) {
            Some(world.random.delay())
        } else {
            Some(self.latency(world))
        }
    }
}

/// Why a client closes a socket.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Hangup {
    Refused,
    Reset,
    TimedOut,
}

impl From<Hangup> for Failure {
    fn from(hangup: Hangup) -> Self {
        match hangup {
            Hangup::Refused => Self::NotApplied,
            Hangup::Reset | Hangup::TimedOut => Self::MaybeApplied,
        }
    }
}

/// One direction of a socket. A message that is delayed or lost takes all later ones with it.
struct Stream {
    /// When the latest message arrives, or `None` if it never does.
    last_arrival: Cell<Option<Instant>>,
}

impl Stream {
    fn new(world: &World) -> Self {
        Self {
            last_arrival: Cell::new(Some(world.now())),
        }
    }

    fn carry(
        &self,
        world: &World,
        transit: Option<Duration>,
        arrive: impl FnOnce(&World) + 'static,
    ) {
        let (Some(previous), Some(transit)) = (self.last_arrival.get(), transit) else {
            self.last_arrival.set(None);
            return;
        };
        let arrival = previous.max(world.now() + transit);
        self.last_arrival.set(Some(arrival));
        world.after(arrival - world.now(), arrive);
    }
}

/// Learns of the reply to a request, of a broken socket, of both, or of neither.
type OnEvent = Rc<dyn Fn(&World, Result<Outcome, Hangup>)>;

pub(super) struct Socket {
    pub(super) link: Link,
    is_refused: bool,
    requests: Stream,
    replies: Stream,
}

impl Socket {
    pub(super) fn open(world: &World, link: Link) -> Rc<Self> {
        Rc::new(Self {
            link,
            is_refused: world.nodes[link.node].health.get() == Health::Killed,
            requests: Stream::new(world),
            replies: Stream::new(world),
        })
    }

    /// A request that `blocks` must have the socket to itself.
    pub(super) fn write(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        blocks: bool,
        on_event: OnEvent,
    ) {
        let node = self.link.node;
        let hang_up_after = |delay, hangup| {
            let on_event = on_event.clone();
            world.after(delay, move |w| on_event(w, Err(hangup)));
        };
        if self.is_refused {
            return hang_up_after(2 * self.link.latency(world), Hangup::Refused);
        }
        let transit = if world.strikes(world.scenario.faults.reset) {
            hang_up_after(self.link.latency(world), Hangup::Reset);
            Some(world.random.delay())
        } else {
            self.link.transit(world)
        };
        let exchange = Exchange {
            socket: self.clone(),
            request,
            blocks,
            sent_at: world.now(),
            on_event,
        };
        if world.strikes(world.scenario.faults.duplicate) {
            // The copy can arrive out of order, and nobody reads its reply.
            let copy = Exchange {
                socket: Self::open(world, self.link),
                on_event: Rc::new(|_, _| {}),
                ..exchange.clone()
            };
            world.checks.excuse(node, copy.request.owner());
            world.after(world.random.delay(), move |w| {
                w.nodes[node].receive(w, copy)
            });
        }
        let arrive = move |w: &World| w.nodes[node].receive(w, exchange);
        self.requests.carry(world, transit, arrive);
    }
}

/// A request that has been written.
#[derive(Clone)]
pub(super) struct Exchange {
    pub(super) socket: Rc<Socket>,
    pub(super) request: Request,
    /// Whether a `BLPOP` on the owner's wake key comes first.
    pub(super) blocks: bool,
    pub(super) sent_at: Instant,
    on_event: OnEvent,
}

impl Exchange {
    pub(super) fn wake_key(&self) -> String {
        format!("wake:{}", self.request.owner())
    }

    pub(super) fn reply(&self, world: &World, outcome: Outcome) {
        let on_event = self.on_event.clone();
        let transit = self.socket.link.transit(world);
        let arrive = move |w: &World| on_event(w, Ok(outcome));
        self.socket.replies.carry(world, transit, arrive);
    }
}
