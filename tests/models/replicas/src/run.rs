//! Runs a plan in virtual time. Each thread of the client is a future, which is polled every tick.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::client::{Client, Write};
use crate::plan::Plan;
use crate::servers::{Log, Promoted, Servers};
use crate::{Ms, TICK};

/// A call that takes this long has paused. The first one of a distant client can take over a
/// second.
const MIN_PAUSE: Ms = 1800;

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) servers: RefCell<Servers>,
    now: Cell<Ms>,
    origin: Instant,
    /// Keeps the readings of the clock within one tick in order.
    readings: Cell<u64>,
    is_traced: bool,
}

impl World {
    pub(crate) fn now(&self) -> Ms {
        self.now.get()
    }

    pub(crate) fn instant(&self) -> Instant {
        self.readings.update(|count| count + 1);
        let time = Duration::from_millis(self.now() as u64);
        self.origin + time + Duration::from_nanos(self.readings.get())
    }

    /// Returns the first time at which every reading of the clock is past `instant`.
    pub(crate) fn time_of(&self, instant: Instant) -> Ms {
        (instant - self.origin).as_millis() as Ms + 1
    }

    pub(crate) async fn until(&self, condition: impl Fn() -> bool) {
        let poll = || condition().then_some(()).map_or(Poll::Pending, Poll::Ready);
        poll_fn(|_| poll()).await;
    }

    pub(crate) async fn sleep_until(&self, time: Ms) {
        self.until(|| self.now() >= time).await;
    }

    pub(crate) async fn sleep(&self, duration: Ms) {
        self.sleep_until(self.now() + duration).await;
    }

    pub(crate) fn trace(&self, text: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:>7} {text}", self.now());
        }
    }
}

pub(crate) struct Report {
    pub(crate) plan: Plan,
    pub(crate) log: Log,
    pub(crate) writes: Vec<Write>,
    pub(crate) surveys: u32,
    pub(crate) explained_pauses: u32,
    /// In the end: the primary, how many replicas are in sync, and how many the client awaits.
    pub(crate) primary: usize,
    pub(crate) in_sync: u32,
    pub(crate) expected: Option<u32>,
}

impl Report {
    /// Returns when the old primary applied each confirmed write that `promoted` has lost.
    pub(crate) fn lost(&self, promoted: &Promoted) -> Vec<Ms> {
        let mut promotions = self.log.promotions.iter();
        let comeback = promotions
            .find(|it| it.at > promoted.at && it.failover.replica == promoted.old_primary)
            .map_or(Ms::MAX, |it| it.at);
        let confirmed = self.writes.iter().filter_map(|write| write.confirmed);
        let on_old = confirmed.filter(|&(server, _)| server == promoted.old_primary);
        let times = on_old.map(|(_, time)| time);
        times
            .filter(|&time| time > promoted.has && time < comeback)
            .collect()
    }

    pub(crate) fn failures(&self) -> usize {
        let writes = self.writes.iter();
        writes.filter(|write| write.confirmed.is_none()).count()
    }

    /// Returns how long each pause has lasted. Calls that pause together count as one.
    pub(crate) fn pauses(&self) -> Vec<Ms> {
        let mut spans: Vec<(Ms, Ms)> = Vec::new();
        for write in &self.writes {
            match spans.last_mut() {
                _ if write.ended_at - write.began_at < MIN_PAUSE => {}
                Some((from, to)) if write.began_at < *to => {
                    *from = write.began_at.min(*from);
                    *to = write.ended_at;
                }
                _ => spans.push((write.began_at, write.ended_at)),
            }
        }
        spans.into_iter().map(|(from, to)| to - from).collect()
    }

    /// Whether the client has ended up with the right primary, and awaits all of its replicas.
    pub(crate) fn has_recovered(&self) -> bool {
        let latest = self.writes.iter().rev().find_map(|write| write.confirmed);
        latest.is_some_and(|(server, _)| server == self.primary)
            && self.expected == Some(self.in_sync)
    }
}

pub(crate) fn run(plan: Plan) -> Report {
    run_with(plan, false)
}

/// If the run `is_traced`, it prints what the client does.
pub(crate) fn run_with(plan: Plan, is_traced: bool) -> Report {
    let world = World {
        servers: RefCell::new(Servers::new(&plan)),
        plan,
        now: Cell::new(0),
        origin: Instant::now(),
        readings: Cell::new(0),
        is_traced,
    };
    let client = Client::new(&world);
    let mut threads: Vec<Pin<Box<dyn Future<Output = ()>>>> = Vec::new();
    for (index, &period) in world.plan.periods.iter().enumerate() {
        let start = world.plan.start + 70 * index as Ms;
        threads.push(Box::pin(client.keep_writing(start, period)));
    }
    threads.push(Box::pin(client.keep_probing()));

    let mut context = Context::from_waker(Waker::noop());
    while world.now() < world.plan.end {
        world.servers.borrow_mut().tick(world.now());
        for thread in &mut threads {
            let _ = thread.as_mut().poll(&mut context);
        }
        world.now.update(|now| now + TICK);
        world.readings.set(0);
    }
    drop(threads);

    let mut servers = world.servers.borrow_mut();
    Report {
        plan: world.plan.clone(),
        log: std::mem::take(&mut servers.log),
        writes: client.writes.take(),
        surveys: client.surveys.get(),
        explained_pauses: client.explained_pauses.get(),
        primary: servers.named,
        in_sync: servers.in_sync(),
        expected: client.expected(),
    }
}
