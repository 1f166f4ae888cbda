//! A child process that locks what its parent tells it to. The parent can stop and kill it.

use std::thread;
use std::time::Duration;

use leasehold::{
    Client, Error, FairMutexGuard, Lease, MultiMutexGuard, MutexGuard, RwLockReadGuard,
    RwLockWriteGuard, SemaphorePermit,
};
use test_support::prelude::*;

/// How long a turn lasts.
const TURN: Duration = Duration::from_millis(10);

/// A guard of any type.
pub(crate) enum Held {
    Mutex(MutexGuard),
    Fair(FairMutexGuard),
    Read(RwLockReadGuard),
    Write(RwLockWriteGuard),
    Permit(SemaphorePermit),
    Several(MultiMutexGuard),
}

impl Held {
    /// The lease, or the first of several.
    pub(crate) fn lease(&self) -> &Lease {
        match self {
            Held::Mutex(guard) => guard,
            Held::Fair(guard) => guard,
            Held::Read(guard) => guard,
            Held::Write(guard) => guard,
            Held::Permit(guard) => guard,
            Held::Several(guard) => guard.leases().next().expect("a lock"),
        }
    }
}

/// Acquires the lock that the words describe, such as `fair NAME` or `permits NAME N LIMIT`. Waits as long as necessary.
pub(crate) fn acquire(client: &Client, what: &str) -> Result<Held, Error> {
    let words: Vec<&str> = what.split(' ').collect();
    let number = |text: &str| text.parse::<u32>().expect("a number");
    Ok(match words[..] {
        ["mutex", name] => Held::Mutex(client.mutex(name).lock()?),
        ["fair", name] => Held::Fair(client.fair_mutex(name).lock()?),
        ["read", name] => Held::Read(client.rw_lock(name).read()?),
        ["write", name] => Held::Write(client.rw_lock(name).write()?),
        ["permits", name, n, limit] => {
            let semaphore = client.semaphore(name, number(limit));
            Held::Permit(semaphore.acquire_many(number(n))?)
        }
        ["several", ref names @ ..] => {
            Held::Several(client.multi_mutex(names.iter().copied()).lock()?)
        }
        _ => panic!("not understood: {what}"),
    })
}

/// Acquires the lock, and notes the beginning and the end of its turn on the server, while it has the lock.
pub(crate) fn turn(client: &Client, url: &str, label: &str, what: &str) {
    let held = acquire(client, what).unwrap();
    let mut connection = connect(url);
    let mut note = |what: &str| {
        let mut push = redis::cmd("RPUSH");
        push.arg("turns").arg(format!("{what} {label}"));
        push.exec(&mut connection).unwrap();
    };
    note("in");
    thread::sleep(TURN);
    note("out");
    drop(held);
}

/// The parent's side.
pub(crate) struct Actor {
    pub(crate) child: Child,
}

impl Actor {
    /// Starts a process with a client of the server at `url`.
    pub(crate) fn new(url: &str, ttl: Duration) -> Actor {
        let child = Child::builder(act).arg(url).arg(ttl.as_millis()).spawn();
        child.wait_for("ready", TIMEOUT);
        Actor { child }
    }

    #[track_caller]
    pub(crate) fn tell(&mut self, what: &str) {
        self.child.send_line(what);
    }

    /// Returns the next line of the process.
    #[track_caller]
    pub(crate) fn says(&self) -> String {
        self.child.recv_line(TIMEOUT)
    }

    /// Returns `got it`, or the kind of the error.
    #[track_caller]
    pub(crate) fn does(&mut self, what: &str) -> String {
        self.tell(what);
        self.says()
    }

    #[track_caller]
    pub(crate) fn gets(&mut self, what: &str) {
        assert_eq!(self.does(what), "got it");
    }

    /// Drops its last guard.
    #[track_caller]
    pub(crate) fn releases(&mut self) {
        assert_eq!(self.does("drop"), "dropped");
    }
}

/// The child's side.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn act() {
    let [url, ttl] = &child_args()[..] else {
        panic!("a url and a ttl")
    };
    let ttl = Duration::from_millis(ttl.parse().unwrap());
    let client = Client::builder().url(url).ttl(ttl).build().unwrap();
    let mut held: Vec<Held> = Vec::new();
    send_line("ready");
    loop {
        let line = recv_line();
        let (head, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let said = match head {
            // On a thread of its own, so that the process can wait for several locks.
            "turn" => {
                let (label, what) = rest.split_once(' ').unwrap();
                let (client, url) = (client.clone(), url.clone());
                let (label, what) = (label.to_owned(), what.to_owned());
                thread::spawn(move || turn(&client, &url, &label, &what));
                continue;
            }
            // This many threads wait for the lock.
            "wait" => {
                let (n, what) = rest.split_once(' ').unwrap();
                for _ in 0..n.parse::<u32>().unwrap() {
                    let (client, what) = (client.clone(), what.to_owned());
                    thread::spawn(move || std::mem::forget(acquire(&client, &what)));
                }
                continue;
            }
            "drop" => {
                drop(held.pop().expect("a guard"));
                "dropped".into()
            }
            "check" => match held.last().expect("a guard").lease().check() {
                Ok(()) => "held".into(),
                Err(_) => "lost".into(),
            },
            "token" => held.last().unwrap().lease().fencing_token().to_string(),
            // Acquires and releases the lock this many times. The server counts the holders, and remembers each count.
            "rounds" => {
                let (n, what) = rest.split_once(' ').unwrap();
                let mut connection = connect(url);
                for _ in 0..n.parse::<u32>().unwrap() {
                    let held = acquire(&client, what).unwrap();
                    let now: u64 = query(&mut connection, "INCR within");
                    let _: u64 = query(&mut connection, &format!("SADD seen {now}"));
                    let _: i64 = query(&mut connection, "DECR within");
                    drop(held);
                }
                "done".into()
            }
            _ => match acquire(&client, &line) {
                Ok(guard) => {
                    held.push(guard);
                    "got it".into()
                }
                Err(error) => format!("{:?}", error.kind()),
            },
        };
        send_line(said);
    }
}
