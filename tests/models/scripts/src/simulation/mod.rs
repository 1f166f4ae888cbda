//! Clients, a network and a server on one virtual clock. Invariants are checked after every step.
//!
//! All times are in milliseconds.

mod client;
mod data_loss;

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use self::client::{Client, Rollback, State};
pub(crate) use self::data_loss::Loss;
use crate::redis::{Redis, Reply, Result, Value};
use crate::server::Server;

const CLIENTS: usize = 4;
pub(crate) const SHORT_TTL: i64 = 1000;
/// Long enough that expiry does not hide a leaked lock.
pub(crate) const LONG_TTL: i64 = 60_000;
/// Short enough that a crashed holder's extended lease expires during the liveness check.
const EXTENDED_TTL: i64 = 5000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Mutex,
    /// Limits differ, and a request is for one permit or its whole limit. This also covers `RwLock`.
    Semaphore,
}

/// One simulated event. Indexes wrap around the number of clients or in-flight messages.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Delivers all requests and replies in order, this many times.
    RoundTrips(u8),
    /// A client takes an action, which the second field selects.
    Client(u8, u8),
    AdvanceMillis(i64),
    Request(u8, Fate),
    /// Delivers a late copy of a request that the server has already executed.
    Replay(u8),
    Reply(u8, Fate),
    Notification(u8, Fate),
    OutOfMemory(bool),
    SendRollbacks,
    SaveSnapshot,
    LoseData(Loss),
}

/// What the network does with a message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    Deliver,
    Duplicate,
    Drop,
}

impl Fate {
    /// Returns the message to deliver, if any.
    fn apply<T: Clone>(self, in_flight: &mut Vec<T>, index: u8) -> Option<T> {
        let index = usize::from(index).checked_rem(in_flight.len())?;
        if self == Fate::Duplicate {
            return Some(in_flight[index].clone());
        }
        let message = in_flight.remove(index);
        (self == Fate::Deliver).then_some(message)
    }
}

#[derive(Clone, Debug)]
struct Request {
    id: u32,
    client: usize,
    /// The name of the script, without its directory.
    script: &'static str,
    args: Vec<String>,
    sent_at: i64,
}

pub(crate) struct Simulation<'a> {
    /// Completes every request immediately, which makes the expected crash report predictable.
    pub(crate) is_reliable: bool,
    server: &'a Server,
    kind: Kind,
    max_limit: i64,
    ttl: i64,
    start: Instant,
    clients: [Client; CLIENTS],
    requests: Vec<Request>,
    /// The executed requests of which a copy may still arrive.
    executed: Vec<Request>,
    replies: Vec<(Request, Result<Reply>)>,
    rollbacks: Vec<Rollback>,
    next_id: u32,
    highest_token: i64,
    /// The owner ID of the previous holder, unless it released the lock cleanly.
    crashed: Option<String>,
    snapshot: Redis,
    has_lost_data: bool,
    trace: String,
}

impl<'a> Simulation<'a> {
    pub(crate) fn new(server: &'a Server, kind: Kind, ttl: i64) -> Self {
        *server.redis() = Redis::default();
        Self {
            is_reliable: false,
            server,
            kind,
            max_limit: if kind == Kind::Mutex { 1 } else { 3 },
            ttl,
            start: Instant::now(),
            clients: Default::default(),
            requests: Vec::new(),
            executed: Vec::new(),
            replies: Vec::new(),
            rollbacks: Vec::new(),
            next_id: 0,
            highest_token: 0,
            crashed: None,
            snapshot: Redis::default(),
            has_lost_data: false,
            trace: String::new(),
        }
    }

    /// Runs `steps`. An error starts with the name of the violated invariant and ends with a trace.
    pub(crate) fn run(mut self, steps: &[Step]) -> Result {
        let mut result = steps.iter().try_for_each(|step| self.step(*step));
        if result.is_ok() && !self.is_reliable {
            result = self.check_liveness();
        }
        result.map_err(|violation| format!("{violation}\n{}", self.trace))
    }

    fn now(&self) -> i64 {
        self.server.redis().elapsed_ms
    }

    fn instant(&self) -> Instant {
        self.start + Duration::from_millis(self.now() as u64)
    }

    fn log(&mut self, message: String) {
        self.trace += &format!("{:>6} ms  {message}\n", self.now());
    }

    fn step(&mut self, step: Step) -> Result {
        match step {
            Step::RoundTrips(count) => (0..count).try_for_each(|_| self.round_trip())?,
            Step::Client(id, choice) => self.act(usize::from(id) % CLIENTS, choice),
            Step::AdvanceMillis(millis) => self.server.redis().elapsed_ms += millis,
            Step::Request(index, fate) => {
                if let Some(request) = fate.apply(&mut self.requests, index) {
                    self.execute(request)?;
                }
            }
            Step::Replay(_) if self.is_reliable => {}
            Step::Replay(index) => {
                if let Some(request) = Fate::Deliver.apply(&mut self.executed, index) {
                    self.execute(request)?;
                }
            }
            Step::Reply(index, fate) => {
                if let Some((request, reply)) = fate.apply(&mut self.replies, index) {
                    self.on_reply(&request, reply)?;
                }
            }
            Step::Notification(index, fate) => {
                let message = fate.apply(&mut self.server.redis().published, index);
                if let Some((channel, owner)) = message {
                    self.on_notification(&channel, &owner);
                }
            }
            Step::OutOfMemory(_) if self.is_reliable => {}
            Step::OutOfMemory(is_full) => self.server.redis().is_out_of_memory = is_full,
            Step::SendRollbacks => self.send_rollbacks(),
            Step::SaveSnapshot => self.snapshot = self.server.redis().clone(),
            Step::LoseData(loss) => self.lose_data(loss)?,
        }
        while self.is_reliable && !self.requests.is_empty() {
            self.round_trip()?;
        }
        self.check_exclusion()
    }

    fn send(&mut self, client: usize, script: &'static str, args: &[&str]) -> u32 {
        self.next_id += 1;
        let id = self.next_id;
        self.log(format!("client {client} sends #{id}: {script} {args:?}"));
        self.requests.push(Request {
            id,
            client,
            script,
            args: args.iter().map(|&arg| arg.into()).collect(),
            sent_at: self.now(),
        });
        id
    }

    fn round_trip(&mut self) -> Result {
        for request in mem::take(&mut self.requests) {
            self.execute(request)?;
        }
        for (request, reply) in mem::take(&mut self.replies) {
            self.on_reply(&request, reply)?;
        }
        Ok(())
    }

    fn execute(&mut self, request: Request) -> Result {
        let script = match self.kind {
            Kind::Mutex => format!("mutex/{}", request.script),
            Kind::Semaphore => format!("permits/{}", request.script),
        };
        self.executed.push(request.clone());
        let before = self.leases();
        let reply = self.server.eval(&script, &request.args);
        self.log(format!("server executes #{}: {reply:?}", request.id));
        match reply {
            Err(error) if !error.contains("OOM") => return Err(format!("script error: {error}")),
            reply => self.replies.push((request, reply)),
        }
        self.check_keys()?;
        self.check_protection()?;
        self.check_admissions(&before)
    }

    /// Returns the owner IDs and expiries of a semaphore's leases.
    fn leases(&self) -> BTreeMap<String, f64> {
        let mut leases = match self.server.redis().get("lock") {
            Some(Value::SortedSet(leases)) => leases.clone(),
            _ => BTreeMap::new(),
        };
        leases.remove("used");
        leases
    }

    /// Checks that each new lease fits its own limit, on top of those that the script left alone.
    fn check_admissions(&self, before: &BTreeMap<String, f64>) -> Result {
        let after = self.leases();
        let kept = after.keys().filter(|&id| before.get(id) == after.get(id));
        let used: i64 = kept.map(|owner| count_and_limit(owner).0).sum();
        let is_new =
            |id: &&String| !before.contains_key(*id) && !data_loss::is_protective_cooldown(id);
        for owner in after.keys().filter(is_new) {
            let (count, limit) = count_and_limit(owner);
            if used + count > limit {
                return Err(format!("exclusion: {owner} admitted with {used} in use"));
            }
        }
        Ok(())
    }

    /// Checks that every key has a TTL, and that a semaphore's counter matches its leases.
    fn check_keys(&self) -> Result {
        let redis = self.server.redis();
        if let Some(key) = redis.key_without_ttl() {
            return Err(format!("expiry: {key:?} has no TTL"));
        }
        if let Some(Value::SortedSet(leases)) = redis.get("lock") {
            let used = leases.get("used").map_or(0, |&used| used as i64);
            let owners = leases.keys().filter(|&member| member != "used");
            let leased: i64 = owners.map(|owner| count_and_limit(owner).0).sum();
            if used != leased {
                return Err(format!("accounting: {used} used, but {leased} leased"));
            }
        }
        Ok(())
    }

    /// Checks that the holders whose limits are within a bound stay within it together.
    fn check_exclusion(&mut self) -> Result {
        for bound in 1..=self.max_limit {
            let mut held = 0;
            for id in 0..CLIENTS {
                let client = &self.clients[id];
                match client.state {
                    State::Holding { deadline, .. } if self.now() >= deadline => self.on_loss(id),
                    State::Holding { .. } if client.limit <= bound => held += client.permits,
                    _ => {}
                }
            }
            if held > bound {
                return Err(format!("exclusion: {held} of {bound} permits held"));
            }
        }
        Ok(())
    }

    /// Heals all faults. Ten seconds later, every waiter must be done and the lock must be free.
    fn check_liveness(&mut self) -> Result {
        self.log("all faults are healed".into());
        self.server.redis().is_out_of_memory = false;
        (0..CLIENTS).for_each(|id| self.on_timeout(id));
        for _ in 0..200 {
            for id in 0..CLIENTS {
                self.release_if_held(id, false);
                self.poll_if_due(id);
            }
            self.send_rollbacks();
            self.round_trip()?;
            let published = mem::take(&mut self.server.redis().published);
            for (channel, owner) in published {
                self.on_notification(&channel, &owner);
            }
            self.step(Step::AdvanceMillis(50))?;
        }
        let is_waiting = |client: &Client| matches!(client.state, State::Waiting { .. });
        if let Some(id) = self.clients.iter().position(is_waiting) {
            return Err(format!("liveness: client {id} is still waiting"));
        }
        let redis = self.server.redis();
        let is_expired = |&expiry: &f64| expiry < redis.now() as f64;
        match redis.get("lock") {
            None => Ok(()),
            // Expired leases remain until the next acquire removes them.
            Some(Value::SortedSet(leases)) if leases.values().all(is_expired) => Ok(()),
            Some(value) => Err(format!("liveness: the lock is still held: {value:?}")),
        }
    }
}

fn count_and_limit(owner: &str) -> (i64, i64) {
    let mut numbers = owner.split(['/', ':']).map(|part| part.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}
