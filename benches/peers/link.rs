//! The simulated network between the workers and the servers.
//!
//! One thread relays every connection. It holds each chunk of a request for the whole delay and
//! forwards replies immediately. Clients cannot tell that from a symmetric link, which differs only
//! by a constant shift of the server's clock, and it halves the number of timer wakeups. Each chunk
//! has its own due time, so pipelined requests overlap as they do on a network.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::Server;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use crate::protocol::{Result, now};

/// The epoll token of the timer. Connection `id` has `2 * id` for its client and `2 * id + 1` for
/// its server. IDs start at 1 and are never reused, so a stale event is harmless.
const TIMER: u64 = 0;

/// One group of clients' path to its servers.
pub(crate) struct Link {
    pub(crate) urls: Vec<String>,
    counters: Option<Arc<Counters>>,
}

#[derive(Default)]
struct Counters {
    requests: AtomicU64,
    commands: AtomicU64,
    connections: AtomicU64,
}

/// What the clients have sent. A pipeline is one request with several commands.
#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) requests: f64,
    pub(crate) commands: f64,
}

impl Link {
    /// Connects through `relay`, or directly over loopback if there is none. The relay multiplies
    /// its delay by `distance`.
    pub(crate) fn new(
        relay: Option<&Arc<Relay>>,
        servers: &[Server],
        distance: u32,
    ) -> Result<Self> {
        let Some(relay) = relay else {
            return Ok(Self {
                urls: servers.iter().map(Server::url).collect(),
                counters: None,
            });
        };
        let (mut urls, counters) = (Vec::new(), Arc::<Counters>::default());
        for server in servers {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            urls.push(format!("redis://{}/", listener.local_addr()?));
            let (relay, counters, port) = (relay.clone(), counters.clone(), server.port());
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    counters.connections.fetch_add(1, Ordering::Relaxed);
                    // On failure, the client sees its connection close, as if the server were down.
                    let _ = relay.add(client, port, distance, counters.clone());
                }
            });
        }
        Ok(Self {
            urls,
            counters: Some(counters),
        })
    }

    /// Returns the traffic since the last call, if a relay counts it.
    pub(crate) fn take_traffic(&self) -> Option<Traffic> {
        let counters = self.counters.as_ref()?;
        Some(Traffic {
            requests: counters.requests.swap(0, Ordering::Relaxed) as f64,
            commands: counters.commands.swap(0, Ordering::Relaxed) as f64,
        })
    }

    /// Returns the number of connections that the clients have ever opened, if a relay counts them.
    pub(crate) fn connections_opened(&self) -> Option<f64> {
        let counters = self.counters.as_ref()?;
        Some(counters.connections.load(Ordering::Relaxed) as f64)
    }

    /// Returns the round-trip times of a series of `PING`s, in milliseconds.
    pub(crate) fn ping(&self) -> Result<Vec<f64>> {
        let mut connection = redis::Client::open(self.urls[0].as_str())?.get_connection()?;
        let mut times = Vec::new();
        for _ in 0..50 {
            let start = Instant::now();
            redis::cmd("PING").exec(&mut connection)?;
            times.push(start.elapsed().as_secs_f64() * 1e3);
        }
        Ok(times)
    }
}

pub(crate) struct Relay {
    epoll: OwnedFd,
    /// Unlike a poll timeout, a timerfd is exempt from the kernel's timer slack.
    timer: OwnedFd,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    delay: Duration,
    last_id: u64,
    connections: HashMap<u64, Connection>,
    /// Sorted by due time.
    in_flight: VecDeque<Chunk>,
}

struct Connection {
    client: TcpStream,
    server: TcpStream,
    /// The multiple of the delay that applies to this connection.
    distance: u32,
    parser: RequestParser,
    counters: Arc<Counters>,
}

struct Chunk {
    due: u64,
    connection: u64,
    /// Empty once the client has disconnected.
    bytes: Vec<u8>,
}

impl Relay {
    /// Starts a relay without a delay. It runs until the process exits.
    pub(crate) fn start() -> Result<Arc<Self>> {
        let relay = Arc::new(Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            timer: time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
            state: Mutex::default(),
        });
        let token = EventData::new_u64(TIMER);
        epoll::add(&relay.epoll, &relay.timer, token, EventFlags::IN)?;
        let shared = relay.clone();
        thread::spawn(move || shared.run().expect("the relay failed"));
        Ok(relay)
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    fn add(
        &self,
        client: TcpStream,
        port: u16,
        distance: u32,
        counters: Arc<Counters>,
    ) -> io::Result<()> {
        let server = TcpStream::connect(("127.0.0.1", port))?;
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        for (stream, token) in [(&client, 2 * id), (&server, 2 * id + 1)] {
            stream.set_nodelay(true)?;
            let token = EventData::new_u64(token);
            epoll::add(&self.epoll, stream, token, EventFlags::IN)?;
        }
        let connection = Connection {
            client,
            server,
            distance,
            parser: RequestParser::default(),
            counters,
        };
        state.connections.insert(id, connection);
        Ok(())
    }

    /// The sockets are blocking. Each is read once per readiness event, and lock traffic is far too
    /// small to fill a send buffer.
    fn run(&self) -> io::Result<()> {
        let (mut events, mut buffer) = (Vec::with_capacity(64), vec![0; 64 * 1024]);
        let mut armed = None;
        loop {
            events.clear();
            match epoll::wait(&self.epoll, spare_capacity(&mut events), None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let mut state = self.state.lock();
            for event in &events {
                match event.data.u64() {
                    TIMER => {}
                    token if token % 2 == 0 => {
                        self.delay_request(&mut state, token / 2, &mut buffer)?
                    }
                    token => state.forward_reply(token / 2, &mut buffer),
                }
            }
            state.forward_due_requests();
            let due = state.in_flight.front().map(|chunk| chunk.due);
            if due != armed {
                self.set_timer(due)?;
                armed = due;
            }
        }
    }

    fn delay_request(&self, state: &mut State, id: u64, buffer: &mut [u8]) -> io::Result<()> {
        let Some(connection) = state.connections.get_mut(&id) else {
            return Ok(());
        };
        let due = now() + (state.delay * connection.distance).as_nanos() as u64;
        let length = connection.client.read(buffer).unwrap_or(0);
        if length == 0 {
            epoll::delete(&self.epoll, &connection.client)?;
        }
        let count = connection.parser.count(&buffer[..length]);
        let Counters {
            requests, commands, ..
        } = &*connection.counters;
        requests.fetch_add(u64::from(count > 0), Ordering::Relaxed);
        commands.fetch_add(count, Ordering::Relaxed);
        let chunk = Chunk {
            due,
            connection: id,
            bytes: buffer[..length].to_vec(),
        };
        let position = state.in_flight.partition_point(|other| other.due <= due);
        state.in_flight.insert(position, chunk);
        Ok(())
    }

    /// Arms or disarms the timer. Either clears its readiness.
    fn set_timer(&self, due: Option<u64>) -> io::Result<()> {
        let timespec = |nanos: u64| Timespec {
            tv_sec: (nanos / 1_000_000_000) as _,
            tv_nsec: (nanos % 1_000_000_000) as _,
        };
        let setting = Itimerspec {
            it_interval: timespec(0),
            it_value: timespec(due.unwrap_or(0)),
        };
        time::timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &setting)?;
        Ok(())
    }
}

impl State {
    fn forward_reply(&mut self, id: u64, buffer: &mut [u8]) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let length = connection.server.read(buffer).unwrap_or(0);
        if length == 0 || connection.client.write_all(&buffer[..length]).is_err() {
            self.connections.remove(&id);
        }
    }

    fn forward_due_requests(&mut self) {
        while self.in_flight.front().is_some_and(|next| next.due <= now()) {
            let chunk = self.in_flight.pop_front().expect("a chunk is due");
            let Some(connection) = self.connections.get_mut(&chunk.connection) else {
                continue;
            };
            if chunk.bytes.is_empty() || connection.server.write_all(&chunk.bytes).is_err() {
                self.connections.remove(&chunk.connection);
            }
        }
    }
}

/// Finds the commands in a RESP stream that arrives in arbitrary chunks. A command is a line that
/// starts with `*`, followed by arguments that are each a `$LENGTH` line and a payload.
#[derive(Default)]
struct RequestParser {
    line: String,
    payload_left: usize,
}

impl RequestParser {
    /// Returns the number of commands that start in `bytes`.
    fn count(&mut self, bytes: &[u8]) -> u64 {
        let mut commands = 0;
        for &byte in bytes {
            if self.payload_left > 0 {
                self.payload_left -= 1;
            } else if byte != b'\n' {
                self.line.push(byte.into());
            } else {
                match self.line.trim_end().split_at_checked(1) {
                    Some(("*", _)) => commands += 1,
                    Some(("$", length)) => {
                        let length: usize = length.parse().expect("clients send valid RESP");
                        self.payload_left = length + "\r\n".len();
                    }
                    _ => panic!("a client sent an inline command: {:?}", self.line),
                }
                self.line.clear();
            }
        }
        commands
    }
}
