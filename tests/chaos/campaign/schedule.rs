//! Decides which fault happens when. A seed determines everything.

use std::time::Duration;

use super::clock;
use crate::history::generate::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Server,
    /// Three nodes. All faults hit the last one.
    Quorum,
    /// A master and its replica, with three sentinels.
    Sentinels,
    /// A master and its replica, and an address that leads to the master.
    Address,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// `kill -9` of a worker. A new worker replaces it.
    KillWorker,
    /// `SIGSTOP` of a worker for this many ms, at any moment.
    StopWorker(u64),
    /// `SIGSTOP` of a worker that holds a lock, for longer than its lease. The worker writes when it continues.
    StopHolder,
    /// `SIGSTOP` of the server.
    StopServer(u64),
    /// `kill -9` of the server, which restarts with its data.
    RestartServer,
    /// `kill -9` of the server, which restarts without its data.
    LoseData,
    /// `kill -9` of the master. The sentinels promote its replica, and the old master becomes a replica.
    Failover,
    /// `FAILOVER`, after which the address leads to the new master. Old connections stay open, and nothing is lost.
    MoveAddress,
    /// `REPLICAOF`: the replica becomes the master while the old one still works.
    Promote,
    /// `FLUSHALL`.
    FlushAll,
    /// `DEL` of a held lock.
    DeleteKey,
    /// The server's clock is set forward by this many ms, and soon back again.
    StepClock(u64),
    /// `SCRIPT FLUSH`.
    ForgetScripts,
    /// `CLIENT KILL` of all clients.
    KillClients,
    /// `CLIENT KILL` of all subscribers.
    KillSubscribers,
    /// The output buffers of subscribers are too small for a single message.
    FillBuffers(u64),
    /// `CLIENT PAUSE`.
    PauseClients(u64),
    /// The server has no memory for new data.
    FillMemory(u64),
    /// No byte passes between half of the workers and the server.
    Silence(u64),
    /// The connections of half of the workers are cut.
    Cut,
}

impl Fault {
    /// Whether two threads may believe that they hold a lock afterwards, until a lease has expired. The guide's limits document
    /// this.
    pub(super) fn loses_locks(self) -> bool {
        matches!(
            self,
            Fault::LoseData
                | Fault::Failover
                | Fault::Promote
                | Fault::FlushAll
                | Fault::DeleteKey
                | Fault::StepClock(_)
        )
    }
}

/// The least time between two losses of data.
const BETWEEN_LOSSES: Duration = Duration::from_secs(13);
/// How long the server's clock is ahead.
pub(super) const AHEAD: Duration = Duration::from_millis(300);

/// Returns the faults, each with the pause before it.
pub(super) fn schedule(place: Place, seed: u64, length: Duration) -> Vec<(Duration, Fault)> {
    let mut random = Random(seed);
    let (mut at, mut next_loss) = (Duration::ZERO, Duration::from_secs(3));
    let mut all = Vec::new();
    while at < length {
        let pause = Duration::from_millis(150 + random.below(450));
        let is_loss = at >= next_loss && place != Place::Quorum;
        if is_loss {
            next_loss += BETWEEN_LOSSES;
        }
        let fault = match place {
            Place::Sentinels if is_loss => Fault::Failover,
            Place::Address if is_loss => Fault::Promote,
            Place::Address if random.below(8) == 0 => Fault::MoveAddress,
            Place::Sentinels | Place::Address => at_master(&mut random),
            _ if is_loss => loss(&mut random),
            Place::Server => at_server(&mut random),
            Place::Quorum => at_node(&mut random),
        };
        at += pause + lasts(fault);
        all.push((pause, fault));
    }
    all
}

fn lasts(fault: Fault) -> Duration {
    match fault {
        Fault::StopWorker(ms)
        | Fault::StopServer(ms)
        | Fault::FillBuffers(ms)
        | Fault::PauseClients(ms)
        | Fault::FillMemory(ms)
        | Fault::Silence(ms) => Duration::from_millis(ms),
        Fault::StopHolder => Duration::from_millis(1500),
        Fault::Failover => Duration::from_secs(4),
        Fault::StepClock(_) => AHEAD,
        _ => Duration::ZERO,
    }
}

fn loss(random: &mut Random) -> Fault {
    match random.below(if clock().is_some() { 5 } else { 3 }) {
        0 => Fault::LoseData,
        1 => Fault::FlushAll,
        // Some leases end because of this, and others last longer.
        3 | 4 => Fault::StepClock(200 + random.below(600)),
        _ => Fault::DeleteKey,
    }
}

fn at_server(random: &mut Random) -> Fault {
    let ms = 100 + random.below(900);
    match random.below(14) {
        0 | 1 => Fault::KillWorker,
        2 => Fault::StopWorker(2 * ms),
        3 => Fault::StopHolder,
        4 => Fault::StopServer(ms),
        5 => Fault::RestartServer,
        6 => Fault::ForgetScripts,
        7 => Fault::KillClients,
        8 => Fault::KillSubscribers,
        9 => Fault::FillBuffers(ms / 2),
        10 => Fault::PauseClients(ms / 2),
        11 => Fault::FillMemory(ms / 2),
        12 => Fault::Silence(ms),
        _ => Fault::Cut,
    }
}

/// Only faults that do not make the sentinels replace a working master.
fn at_master(random: &mut Random) -> Fault {
    let ms = 100 + random.below(400);
    match random.below(9) {
        0 | 1 => Fault::KillWorker,
        2 => Fault::StopWorker(4 * ms),
        3 => Fault::StopHolder,
        4 => Fault::ForgetScripts,
        5 => Fault::KillClients,
        6 => Fault::KillSubscribers,
        7 => Fault::FillBuffers(ms),
        _ => Fault::FillMemory(ms),
    }
}

/// Faults of one node of a quorum. It may lose its data at any time, and does not vote any more then.
fn at_node(random: &mut Random) -> Fault {
    match random.below(16) {
        0 => Fault::LoseData,
        1 => Fault::FlushAll,
        _ => at_server(random),
    }
}
