//! Virtual time. Clients are futures, so that they read like the blocking code that they mirror.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use super::Rule;
use super::checks::{Checks, Property, Violation};
use super::client::Client;
use super::node::Node;
use super::operator;
use super::scenario::{Health, Kind, MS, Random, Scenario};
use crate::server::Server;

/// How long the workload of the calm may take.
const TIME_LIMIT: Duration = Duration::from_secs(120);

type Event = Box<dyn FnOnce(&World)>;

pub(super) struct World<'a> {
    pub(super) server: &'a Server,
    pub(super) random: Random,
    pub(super) scenario: Scenario,
    pub(super) nodes: Vec<Node>,
    pub(super) clients: Vec<Rc<Client>>,
    pub(super) checks: Checks,
    pub(super) start: Instant,
    pub(super) is_traced: bool,
    broken_rule: Option<Rule>,
    now: Cell<Instant>,
    /// Ordered by time, and then by when they were scheduled.
    events: RefCell<BTreeMap<(Instant, u64), Event>>,
    scheduled: Cell<u64>,
}

impl<'a> World<'a> {
    pub(super) fn new(
        server: &'a Server,
        kind: Kind,
        seed: u64,
        broken_rule: Option<Rule>,
    ) -> Self {
        let (random, start) = (Random(Cell::new(seed)), Instant::now());
        let scenario = Scenario::new(kind, &random);
        Self {
            server,
            random,
            nodes: Vec::from_iter((0..scenario.nodes).map(Node::new)),
            clients: Vec::from_iter((0..scenario.clients).map(|id| Client::new(id, &scenario))),
            checks: Checks::default(),
            scenario,
            start,
            is_traced: false,
            broken_rule,
            now: Cell::new(start),
            events: RefCell::default(),
            scheduled: Cell::new(0),
        }
    }

    /// Runs until every client has finished, or until the first violation.
    pub(super) fn run(&self) -> Result<(), Violation> {
        self.trace(format_args!("{:?}", self.scenario));
        self.nodes.iter().for_each(|node| node.boot(self));
        self.schedule_faults();
        let mut tasks = Vec::from_iter(self.clients.iter().map(|c| (c, Box::pin(c.run(self)))));
        let mut context = Context::from_waker(Waker::noop());
        loop {
            tasks.retain_mut(|(client, task)| {
                !client.has_crashed.get() && task.as_mut().poll(&mut context).is_pending()
            });
            self.checks.after_event(self)?;
            if tasks.is_empty() {
                return Ok(());
            }
            let next = self.events.borrow_mut().pop_first();
            let ((at, _), event) = next.expect("every wait has a deadline");
            if at > self.start + self.scenario.calm() + TIME_LIMIT {
                return Err((Property::Progress, "a waiter is never served".into()));
            }
            self.now.set(at);
            event(self);
        }
    }

    fn schedule_faults(&self) {
        let (random, scenario) = (&self.random, &self.scenario);
        let during_storm = || random.duration(MS..scenario.storm);
        for _ in 0..scenario.restarts {
            // Several nodes can restart at once, empty or from snapshots.
            let (at, has_snapshot) = (during_storm(), random.percent(50));
            for node in (0..scenario.nodes).filter(|_| random.percent(50)) {
                if has_snapshot {
                    let saved_at = random.pick(&[Duration::ZERO, random.duration(MS..at)]);
                    self.after(saved_at, move |w| w.nodes[node].save());
                }
                self.after(at, move |w| w.nodes[node].restart(w));
            }
        }
        for _ in 0..scenario.crashes {
            let client = random.below(scenario.clients);
            self.after(during_storm(), move |w| w.clients[client].crash(w));
        }
        for _ in 0..scenario.interventions {
            self.after(during_storm(), operator::intervene);
        }
        for (node, &health) in scenario.health.iter().enumerate() {
            self.after(during_storm(), move |w| w.nodes[node].health.set(health));
            if health == Health::Up {
                self.after(scenario.storm, move |w| w.nodes[node].probe(w));
            }
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.now.get()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.now() - self.start
    }

    pub(super) fn is_stormy(&self) -> bool {
        self.elapsed() < self.scenario.storm
    }

    pub(super) fn is_calm(&self) -> bool {
        self.elapsed() >= self.scenario.calm()
    }

    /// Decides whether a fault with this chance, in percent, happens now.
    pub(super) fn strikes(&self, chance: usize) -> bool {
        self.is_stormy() && self.random.percent(chance)
    }

    /// Whether a negative control has removed `rule`.
    pub(super) fn breaks(&self, rule: Rule) -> bool {
        self.broken_rule == Some(rule)
    }

    pub(super) fn trace(&self, message: Arguments) {
        if self.is_traced {
            println!("{:10.4} {message}", self.elapsed().as_secs_f64());
        }
    }

    pub(super) fn after(&self, delay: Duration, event: impl FnOnce(&World) + 'static) {
        self.scheduled.set(self.scheduled.get() + 1);
        let key = (self.now() + delay, self.scheduled.get());
        self.events.borrow_mut().insert(key, Box::new(event));
    }

    /// Makes sure that the clients run at this time.
    pub(super) fn wake_at(&self, at: Instant) {
        self.events.borrow_mut().insert((at, 0), Box::new(|_| {}));
    }

    /// Waits until `check` returns a value, or until `deadline`.
    pub(super) async fn wait_for<T>(
        &self,
        deadline: Instant,
        mut check: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        self.wake_at(deadline.max(self.now()));
        poll_fn(|_| match check() {
            None if self.now() < deadline => Poll::Pending,
            result => Poll::Ready(result),
        })
        .await
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.wait_for(self.now() + duration, || None::<()>).await;
    }
}
