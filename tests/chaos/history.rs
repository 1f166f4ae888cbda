//! The records of a run: what the workers observed, and when the servers lost data.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Microseconds on the monotonic clock, which all processes share.
pub(crate) type Time = u64;

pub(crate) fn now() -> Time {
    micros(clock_gettime(ClockId::Monotonic).try_into().unwrap())
}

pub(crate) const fn micros(duration: Duration) -> Time {
    duration.as_micros() as Time
}

/// The life of one guard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Operation {
    /// The process and the thread.
    pub(crate) owner: (usize, usize),
    pub(crate) lock: String,
    pub(crate) mode: Mode,
    pub(crate) token: u64,
    /// Whether the guard continues another guard's lease, through reentrancy or a downgrade.
    pub(crate) nested: bool,
    pub(crate) invoked: Time,
    pub(crate) acquired: Time,
    /// The latest deadline that the lease reported.
    pub(crate) deadline: Time,
    /// When the release, downgrade or completion was invoked.
    pub(crate) releasing: Option<Time>,
    /// Whether that call succeeded.
    pub(crate) released: bool,
    /// When this record was last saved.
    pub(crate) updated: Time,
    /// Whether the guard was told that the previous holder had not finished.
    pub(crate) follows_failure: bool,
    /// What the server had done about the lock, once a renewal had found the lease gone.
    pub(crate) aftermath: Option<Aftermath>,
    /// The version of the fenced resource after the guard's last accepted write.
    pub(crate) version: Option<u64>,
    pub(crate) write_rejected: bool,
    /// The scheduled time of a job.
    pub(crate) occurrence: Option<u64>,
    pub(crate) completed: bool,
    /// The value read from the counter, and the outcome of writing its successor.
    pub(crate) increment: Option<(u64, Commit)>,
    /// When the read returned.
    pub(crate) read_at: Time,
    /// Whether the holder saw all other workers in the queue before it released the lock.
    pub(crate) saw_full_queue: bool,
    /// Whether the critical section ran a subprocess.
    pub(crate) spawned: bool,
    /// How the process had dealt with signals by the end of the critical section.
    pub(crate) signals: SignalHandling,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Mode {
    #[default]
    Exclusive,
    Shared,
    Permits {
        count: u32,
        limit: u32,
    },
}

/// The state of a lock whose lease is gone although it has not expired.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Aftermath {
    /// It has been granted again, which is allowed if the newcomer came before the renewal.
    Granted,
    /// It has not been granted since, and is in a protective cooldown.
    Protected,
    /// It has not been granted since, and is free.
    Free,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum SignalHandling {
    #[default]
    NoHandlers,
    NoneReceived,
    Handled,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Commit {
    Acknowledged,
    Indeterminate,
    Rejected,
}

impl Operation {
    /// Returns the time until which the owner was entitled to rely on the lock.
    pub(crate) fn held_until(&self) -> Time {
        match self.releasing {
            Some(releasing) if self.released => releasing,
            Some(releasing) => releasing.min(self.deadline),
            None => self.deadline,
        }
    }

    /// Whether the operation counts as progress for its workload.
    pub(crate) fn succeeded(&self) -> bool {
        match &*self.lock {
            "job" => self.completed,
            "transaction" => matches!(self.increment, Some((_, Commit::Acknowledged))),
            _ => self.released,
        }
    }
}

/// An injected fault that is documented to allow two holders.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Loss {
    pub(crate) locks: Vec<&'static str>,
    /// Brackets the destructive step only, not the outage that follows it.
    pub(crate) window: Range<Time>,
    /// The wall clock at the end of the window. Later grants have higher fencing tokens.
    pub(crate) max_token: u64,
    pub(crate) damage: Damage,
    /// The value to which a loss of writes reset the counter.
    pub(crate) counter: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) enum Damage {
    /// Leases may end early, but completions and application data survive.
    Leases,
    /// Writes may be lost unless they were acknowledged before this time.
    WritesSince(Time),
    Everything,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) operations: Vec<Operation>,
    pub(crate) losses: Vec<Loss>,
    /// The periods between faults in which the servers were reachable, in order.
    pub(crate) calm: Vec<Range<Time>>,
    pub(crate) faults_ended: Time,
    /// The process and the thread of everyone who was running when the faults ended.
    pub(crate) survivors: Vec<(usize, usize)>,
    /// The final value of the counter.
    pub(crate) counter: u64,
}

/// An unbuffered log that survives `SIGKILL`. Each line is an ID and a JSON value that supersedes
/// earlier ones with that ID, or a comment.
pub(crate) struct Journal(File);

impl Journal {
    pub(crate) fn create(path: &Path) -> Self {
        Self(
            File::options()
                .create(true)
                .append(true)
                .open(path)
                .unwrap(),
        )
    }

    pub(crate) fn save(&self, id: usize, value: &impl Serialize) {
        let line = format!("{id} {}\n", serde_json::to_string(value).unwrap());
        (&self.0).write_all(line.as_bytes()).unwrap();
    }

    pub(crate) fn comment(&self, text: &str) {
        let line = format!("# {} {text:?}\n", now());
        (&self.0).write_all(line.as_bytes()).unwrap();
    }

    pub(crate) fn read(path: &Path) -> Vec<Operation> {
        let text = fs::read_to_string(path).unwrap();
        let mut latest = BTreeMap::<usize, &str>::new();
        for line in text.split_inclusive('\n') {
            // A kill can truncate the last line.
            if line.ends_with('\n') && !line.starts_with('#') {
                let (id, json) = line.split_once(' ').unwrap();
                latest.insert(id.parse().unwrap(), json);
            }
        }
        let parse = |json| serde_json::from_str(json).unwrap();
        latest.into_values().map(parse).collect()
    }
}
