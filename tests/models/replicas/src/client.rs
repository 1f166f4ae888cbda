//! Carries out the decisions of the real [`Monitor`](replication::Monitor), in virtual time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::plan::Topology;
use crate::replication::{
    self, Acks, BRIEF_WAIT, Conditions, Event, Outcome, Question, Search, Step, Trailer, Warning,
};
use crate::run::World;
use crate::servers::Role;
use crate::{Ms, NEVER, TICK};

/// How long the sentinels' answer is good for.
const DISCOVERY_AGE: Ms = 500;
const COUNT_DURATION: Ms = 60;

#[derive(Clone, Copy)]
struct Failed;

type Result<T = ()> = std::result::Result<T, Failed>;
type Verdict = Rc<Cell<Option<Result>>>;
type Monitor = replication::Monitor<Verdict, Failed>;

#[derive(Clone, Copy)]
struct Connection {
    server: usize,
    term: u32,
    invalidations: u64,
    cuts: u32,
    opened_at: Instant,
}

/// A call, and what became of it.
#[derive(Clone, Copy)]
pub(crate) struct Write {
    pub(crate) began_at: Ms,
    pub(crate) ended_at: Ms,
    /// The server that has applied it and when, if it counts.
    pub(crate) confirmed: Option<(usize, Ms)>,
}

pub(crate) struct Client<'a> {
    world: &'a World,
    /// The monitor, and the term that it is about.
    monitor: RefCell<(Monitor, u32)>,
    term: Cell<u32>,
    invalidations: Cell<u64>,
    can_wait: Cell<Option<bool>>,
    /// Whom the sentinels or the cluster have named, and when.
    primary: Cell<Option<(usize, Ms)>>,
    is_prober_woken: Cell<bool>,
    prober_connection: Cell<Option<Connection>>,
    /// When that last wrote. A `WAIT` covers only what precedes this.
    probed_at: Cell<Ms>,
    /// The tickets of those that have asked for that connection, and the one that may have it.
    tickets: Cell<u32>,
    served: Cell<u32>,

    pub(crate) writes: RefCell<Vec<Write>>,
    pub(crate) surveys: Cell<u32>,
    /// How often it has logged that a departure holds the writes.
    pub(crate) explained_pauses: Cell<u32>,
}

/// The use of the prober's connection.
struct Checkout<'a>(&'a Cell<u32>);

impl Drop for Checkout<'_> {
    fn drop(&mut self) {
        self.0.update(|served| served + 1);
    }
}

impl<'a> Client<'a> {
    pub(crate) fn new(world: &'a World) -> Self {
        let monitor = Monitor::new(world.plan.topology.has_one_address(), world.instant());
        Self {
            world,
            monitor: RefCell::new((monitor, 0)),
            term: Cell::default(),
            invalidations: Cell::default(),
            can_wait: Cell::default(),
            primary: Cell::default(),
            is_prober_woken: Cell::default(),
            prober_connection: Cell::default(),
            probed_at: Cell::default(),
            tickets: Cell::default(),
            served: Cell::default(),
            writes: RefCell::default(),
            surveys: Cell::default(),
            explained_pauses: Cell::default(),
        }
    }

    pub(crate) fn expected(&self) -> Option<u32> {
        self.with_current(|monitor| monitor.expected())
    }

    fn with_current<T>(&self, f: impl FnOnce(&mut Monitor) -> T) -> T {
        let (monitor, term) = &mut *self.monitor.borrow_mut();
        if *term != self.term.get() {
            *term = self.term.get();
            monitor.begin_term(&Failed);
        }
        let conditions = Conditions {
            can_wait: self.can_wait.get(),
            invalidations: self.invalidations.get(),
        };
        monitor.advance(self.world.instant(), conditions);
        let result = f(monitor);
        for event in monitor.take_events() {
            match event {
                Event::Replaced => self.begin_term(),
                Event::WakeProber => self.is_prober_woken.set(true),
                Event::Verdict(handle, verdict) => handle.set(Some(verdict)),
                Event::Warning(Warning::Departure) => self.explained_pauses.update(|n| n + 1),
                Event::Warning(Warning::LeftBehind { acknowledged, .. }) => {
                    self.world
                        .trace(format_args!("expects only {acknowledged}"));
                }
                Event::Warning(Warning::Probed { .. }) => {}
            }
        }
        result
    }

    fn with<T>(&self, term: u32, f: impl FnOnce(&mut Monitor) -> T) -> Result<T> {
        self.check(term)?;
        Ok(self.with_current(f))
    }

    fn check(&self, term: u32) -> Result {
        (term == self.term.get()).then_some(()).ok_or(Failed)
    }

    fn begin_term(&self) {
        self.world.trace(format_args!("begins a term"));
        self.term.update(|term| term + 1);
        self.can_wait.set(None);
    }

    /// The body of one of the program's threads, which pauses for `period` between its writes.
    pub(crate) async fn keep_writing(&self, start: Ms, period: Ms) {
        let (world, (idle_from, idle_until)) = (self.world, self.world.plan.idle);
        let connection = Cell::new(None);
        world.sleep_until(start).await;
        loop {
            if (idle_from..idle_until).contains(&world.now()) {
                world.sleep_until(idle_until).await;
            }
            let began_at = world.now();
            let confirmed = self.write(&connection).await.ok();
            world.trace(format_args!("the call of {began_at} returns {confirmed:?}"));
            self.writes.borrow_mut().push(Write {
                began_at,
                ended_at: world.now(),
                confirmed,
            });
            world.sleep(period).await;
        }
    }

    async fn write(&self, slot: &Cell<Option<Connection>>) -> Result<(usize, Ms)> {
        let is_current = |(_, named_at): (usize, Ms)| match self.world.plan.topology {
            Topology::Sentinel => self.world.now() < named_at + DISCOVERY_AGE,
            _ => true,
        };
        if !self.world.plan.topology.has_one_address()
            && !self.primary.get().is_some_and(is_current)
        {
            // A commit goes to the last known primary if the sentinels are down.
            let _ = self.discover().await;
        }
        if self.with_current(|monitor| monitor.is_unknown()) {
            self.ask_primary(self.connect(slot).await?).await?;
            if self.with_current(|monitor| monitor.needs(Question::Count)) {
                let _checkout = self.checkout().await;
                self.connect_prober(false).await?;
            }
        }

        let connection = self.connect(slot).await?;
        let term = connection.term;
        let has_survey = self.with_current(Monitor::take_survey_for_write);
        let trailer = self.with(term, |monitor| monitor.take_trailer(!has_survey))?;
        let (applied_at, acks) = self
            .send(connection, has_survey, trailer, BRIEF_WAIT)
            .await?;
        if !self.with(term, |monitor| monitor.admits(acks))? {
            self.with(term, |monitor| monitor.on_shortfall(acks))?;
            let verdict = self.with(term, |it| it.inquire(acks.written_at, Verdict::default))?;
            self.world.until(|| verdict.get().is_some()).await;
            verdict.get().unwrap()?;
        }
        self.check(term)?;
        Ok((connection.server, applied_at))
    }

    /// The body of the prober's thread.
    pub(crate) async fn keep_probing(&self) {
        let mut checkout = None;
        let mut result = Ok(Outcome::Done);
        loop {
            self.is_prober_woken.set(false);
            let step = self.with_current(|monitor| monitor.step(result));
            let term = self.term.get();
            if matches!(
                step,
                Step::Connect | Step::Recount | Step::Rest(_) | Step::Stop
            ) {
                checkout = None;
            }
            if matches!(step, Step::Connect | Step::Recount) {
                checkout.replace(self.checkout().await);
            }
            result = self.take(step, term).await;
        }
    }

    async fn take(&self, step: Step<Verdict>, term: u32) -> Result<Outcome> {
        let world = self.world;
        let connection = self.prober_connection.get().ok_or(Failed);
        match step {
            Step::Connect => {
                let opened_at = self.connect_prober(false).await?.opened_at;
                self.check(term)?;
                return Ok(Outcome::Connected { opened_at });
            }
            Step::Recount => _ = self.connect_prober(true).await?,
            Step::Survey => self.survey(connection?).await?,
            Step::Probe(_, trailer, timeout) => {
                let (applied_at, acks) = self.send(connection?, false, trailer, timeout).await?;
                self.probed_at.set(applied_at);
                return Ok(Outcome::Probed(acks));
            }
            Step::Search(_, Search::Authority) => self.discover().await?,
            Step::Search(_, Search::Survey) => self.survey(self.open().await?).await?,
            Step::Search(_, Search::Marker) => {
                let (own, new) = (connection?, self.open().await?);
                let (applied_at, _) = self
                    .send(own, false, Trailer::default(), BRIEF_WAIT)
                    .await?;
                self.probed_at.set(applied_at);
                self.send(new, false, Trailer::default(), BRIEF_WAIT)
                    .await?;
                let is_found = new.server == own.server;
                return Ok(Outcome::Marker { is_found });
            }
            Step::Ping => {
                self.check(term)?;
                self.round_trip(connection?, || ()).await?;
            }
            Step::Pause(until) => world.sleep_until(world.time_of(until)).await,
            Step::Rest(until) => self.rest(world.time_of(until)).await,
            Step::Stop => self.rest(NEVER).await,
        }
        Ok(Outcome::Done)
    }

    async fn rest(&self, until: Ms) {
        let is_over = || self.is_prober_woken.get() || self.world.now() >= until;
        self.world.until(is_over).await;
    }

    async fn checkout(&self) -> Checkout<'_> {
        let ticket = self.tickets.replace(self.tickets.get() + 1);
        self.world.until(|| self.served.get() == ticket).await;
        Checkout(&self.served)
    }

    /// Returns the prober's connection, once it has asked what is needed. It may count `again`.
    async fn connect_prober(&self, again: bool) -> Result<Connection> {
        // A `PING` replaces a broken connection.
        if let Some(old) = self.prober_connection.get() {
            let _ = self.check_alive(old);
        }
        let before = self.prober_connection.get().map(|it| it.opened_at);
        let connection = self.connect(&self.prober_connection).await?;
        if before != Some(connection.opened_at) {
            self.probed_at.set(0);
        }
        self.ask_primary(connection).await?;
        let must_count = |it: &mut Monitor| it.needs(Question::Count) || (again && it.can_count());
        if self.with(connection.term, must_count)? {
            self.world.sleep(COUNT_DURATION).await;
            let servers = || self.world.servers.borrow();
            let count = || servers().acknowledged(connection.server, self.probed_at.get());
            let count = self.round_trip(connection, count).await?;
            self.check_role(connection)?;
            self.with(connection.term, |it| {
                it.on_count(count, connection.opened_at)
            })?;
        }
        Ok(connection)
    }

    async fn ask_primary(&self, connection: Connection) -> Result {
        if self.with(connection.term, |monitor| monitor.needs(Question::Survey))? {
            self.survey(connection).await?;
        }
        if self.with(connection.term, |monitor| monitor.needs(Question::Wait))? {
            self.round_trip(connection, || ()).await?;
            self.check_role(connection)?;
            self.check(connection.term)?;
            self.can_wait.set(Some(true));
        }
        Ok(())
    }

    async fn discover(&self) -> Result {
        let (world, asked_at) = (self.world, self.world.now());
        world.sleep(world.plan.rtt / 2).await;
        // Only a client's first discovery waits for the sentinel that leads a failover.
        let answer = world
            .servers
            .borrow()
            .announcement(self.primary.get().is_none());
        let named = world.servers.borrow().named;
        world.sleep(world.plan.rtt / 2).await;
        let announcement = answer.ok_or(Failed)?;
        // Real discoveries take turns.
        if self.primary.get().is_some_and(|(_, at)| at > asked_at) {
            return Ok(());
        }
        self.with_current(|monitor| monitor.on_announcement(announcement));
        let before = self.primary.replace(Some((named, asked_at)));
        if before.is_none_or(|(primary, _)| primary != named) {
            self.begin_term();
        }
        Ok(())
    }

    /// Returns the connection in `slot`, which it replaces if that is obsolete.
    async fn connect(&self, slot: &Cell<Option<Connection>>) -> Result<Connection> {
        let is_fresh = |connection: &Connection| {
            connection.term == self.term.get()
                && connection.invalidations == self.invalidations.get()
        };
        if let Some(connection) = slot.get().filter(is_fresh) {
            return Ok(connection);
        }
        slot.set(None);
        let connection = self.open().await?;
        slot.set(Some(connection));
        Ok(connection)
    }

    async fn open(&self) -> Result<Connection> {
        let (term, invalidations) = (self.term.get(), self.invalidations.get());
        let server = match self.primary.get() {
            Some((primary, _)) => primary,
            None => self.world.servers.borrow().named,
        };
        self.world.sleep(self.world.plan.rtt).await;
        let connection = Connection {
            server,
            term,
            invalidations,
            cuts: self.world.servers.borrow().cuts,
            opened_at: self.world.instant(),
        };
        self.check_alive(connection)?;
        Ok(connection)
    }

    fn check_alive(&self, connection: Connection) -> Result {
        let servers = self.world.servers.borrow();
        if connection.cuts == servers.cuts && servers.role(connection.server) != Role::Dead {
            return Ok(());
        }
        if connection.invalidations == self.invalidations.get() {
            self.invalidations.update(|count| count + 1);
        }
        if servers.role(connection.server) == Role::Dead {
            self.forget_slot_map();
        }
        Err(Failed)
    }

    /// A replica rejects a write or a `WAIT`, which ends the term.
    fn check_role(&self, connection: Connection) -> Result {
        if self.world.servers.borrow().role(connection.server) == Role::Primary {
            return Ok(());
        }
        if connection.term == self.term.get() {
            self.begin_term();
        }
        self.forget_slot_map();
        Err(Failed)
    }

    fn forget_slot_map(&self) {
        if self.world.plan.topology == Topology::Cluster {
            self.primary.set(None);
        }
    }

    /// Calls `serve` when a request arrives, and returns the result when the reply does.
    async fn round_trip<T>(&self, connection: Connection, serve: impl FnOnce() -> T) -> Result<T> {
        let there = self.world.plan.rtt / 2 / TICK * TICK;
        self.world.sleep(there).await;
        let reply = serve();
        self.world.sleep(self.world.plan.rtt - there).await;
        self.check_alive(connection)?;
        Ok(reply)
    }

    async fn survey(&self, connection: Connection) -> Result {
        let asked_at = self.world.instant();
        let serve = || self.world.servers.borrow().survey(connection.server);
        let survey = self.round_trip(connection, serve).await?;
        self.record(connection, survey, asked_at);
        Ok(())
    }

    fn record(&self, connection: Connection, survey: replication::Survey, asked_at: Instant) {
        self.surveys.update(|count| count + 1);
        let _ = self.with(connection.term, |it| it.on_survey(survey, asked_at));
    }

    /// Sends a write, behind a survey if it `has_survey`. Returns when the server has applied it.
    async fn send(
        &self,
        connection: Connection,
        has_survey: bool,
        trailer: Trailer,
        timeout: Duration,
    ) -> Result<(Ms, Acks)> {
        let (world, server) = (self.world, connection.server);
        let servers = || world.servers.borrow();
        let sent_at = world.instant();
        let there = world.plan.rtt / 2 / TICK * TICK;
        let back = world.plan.rtt - there;

        world.sleep(there).await;
        let applied_at = world.now();
        let ahead = has_survey.then(|| servers().survey(server));
        let count = || servers().acknowledged(server, applied_at);
        let is_primary = || servers().role(server) == Role::Primary;
        let deadline = applied_at + timeout.as_millis() as Ms;
        let is_over = || count() >= trailer.replicas || world.now() >= deadline || !is_primary();
        world.until(is_over).await;
        let count = if trailer.replicas > 0 { count() } else { 0 };
        let behind = trailer.has_survey.then(|| servers().survey(server));
        let is_rejected = !is_primary();
        let waited = Duration::from_millis((world.now() - applied_at) as u64);

        world.sleep(back).await;
        let result = self.check_alive(connection);
        if result.is_err() && (has_survey || trailer.has_survey) {
            let _ = self.with(connection.term, Monitor::on_failed_survey);
        }
        result?;
        if is_rejected {
            self.check_role(connection)?;
        }
        for survey in ahead.into_iter().chain(behind) {
            self.record(connection, survey, sent_at);
        }
        let acks = Acks {
            count,
            is_surveyed: trailer.has_survey.then_some(true),
            sent_at,
            written_at: world.instant() - waited,
        };
        Ok((applied_at, acks))
    }
}
