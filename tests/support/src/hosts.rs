//! Host names with several addresses, machines that die, and slow DNS. None of this needs root.
//!
//! In a process that preloads [`FakeDns`], a name such as `3-2.test` resolves to 127.0.0.3 and
//! 127.0.0.2, in that order. A [`Host`] listens on one of those addresses.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Termination;
use std::sync::Weak;
use std::sync::atomic::AtomicU8;

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::prelude::*;

/// Resolves to 127.0.0.1, after five seconds, as if the first name server were down.
pub const SLOW_NAME: &str = "1.slow.test";
/// Takes an hour to resolve.
pub const HUNG_NAME: &str = "1.hung.test";
/// Fails at once, as if the name server were restarting.
pub const FAILING_NAME: &str = "failing.test";
/// Does not exist.
pub const MISSING_NAME: &str = "missing.test";
/// Resolves like the name that was last passed to [`point_alias_at`].
pub const ALIAS: &str = "alias.test";

/// Half of a host's round-trip time.
const ONE_WAY_DELAY: Duration = ms(1);

/// The compiled `fake_dns.c`.
pub struct FakeDns(TempDir);

impl FakeDns {
    pub fn compile() -> FakeDns {
        let dns = FakeDns(TempDir::new().unwrap());
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/fake_dns.c");
        compile_preload(source, &dns.library());
        dns
    }

    /// Returns the value for `LD_PRELOAD`.
    pub fn library(&self) -> PathBuf {
        self.0.path().join("fake_dns.so")
    }
}

/// Like [`isolated`], in a process that preloads [`FakeDns`].
#[track_caller]
pub fn with_fake_dns<R: Termination>(test: impl FnOnce() -> R) {
    if is_child() {
        return isolated(test);
    }
    let dns = FakeDns::compile();
    run_isolated(|child| child.env("LD_PRELOAD", dns.library()));
}

/// Returns a name that resolves to the addresses of `hosts`, in this order.
pub fn name_of<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> String {
    let numbers: Vec<_> = hosts.into_iter().map(|h| h.number.to_string()).collect();
    format!("{}.test", numbers.join("-"))
}

/// Changes what [`ALIAS`] resolves to. Call it inside [`with_fake_dns`].
pub fn point_alias_at(name: &str) {
    let library = std::env::var("LD_PRELOAD").unwrap();
    let next = format!("{library}.next");
    std::os::unix::fs::symlink(name, &next).unwrap();
    std::fs::rename(next, format!("{library}.alias")).unwrap();
}

/// A machine with a loopback address of its own, which forwards one port to a server.
pub struct Host {
    /// The last byte of the address.
    number: u8,
    shared: Arc<Shared>,
}

struct Shared {
    listener: TcpListener,
    accepted: Mutex<Vec<Weak<TcpStream>>>,
    is_frozen: AtomicBool,
    corrupts_next: AtomicBool,
}

impl Host {
    /// Forwards `port` to the same port on 127.0.0.1.
    pub fn start(port: u16) -> Host {
        Host::forwarding(port, port)
    }

    /// Forwards `port` to `target` on 127.0.0.1. Both must belong to servers of this test.
    pub fn forwarding(port: u16, target: u16) -> Host {
        static NEXT_NUMBER: AtomicU8 = AtomicU8::new(2);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::SeqCst);
        let shared = Arc::new(Shared {
            listener: TcpListener::bind((Ipv4Addr::new(127, 0, 0, number), port)).unwrap(),
            accepted: Mutex::default(),
            is_frozen: AtomicBool::new(false),
            corrupts_next: AtomicBool::new(false),
        });
        let host = shared.clone();
        thread::spawn(move || {
            for client in host.listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)) else {
                    continue;
                };
                let (client, server) = (Arc::new(client), Arc::new(server));
                host.accepted.lock().push(Arc::downgrade(&client));
                host.spawn_copy(client.clone(), server.clone());
                host.spawn_copy(server, client);
            }
        });
        Host { number, shared }
    }

    pub fn ip(&self) -> String {
        format!("127.0.0.{}", self.number)
    }

    /// Ignores attempts to connect from now on. Existing connections are unaffected.
    pub fn drop_new_connections(&self) {
        drop_packets(&self.shared.listener);
    }

    /// Drops every packet from now on, for new and existing connections alike.
    pub fn kill(&self) {
        self.freeze();
        self.drop_new_connections();
        for client in self.shared.accepted.lock().iter().filter_map(Weak::upgrade) {
            drop_packets(&*client);
        }
    }

    /// Runs `f`, and flips a bit in the first packet that passes meanwhile.
    pub fn corrupt_during<T>(&self, f: impl FnOnce() -> T) -> T {
        self.shared.corrupts_next.store(true, Ordering::SeqCst);
        let result = f();
        let has_missed = self.shared.corrupts_next.load(Ordering::SeqCst);
        assert!(!has_missed, "nothing was sent");
        result
    }

    /// Still accepts connections, but forwards nothing, as if the server were stopped.
    pub fn freeze(&self) {
        self.shared.is_frozen.store(true, Ordering::SeqCst);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // SAFETY: The descriptor is open. Shutting it down fails the thread's `accept`.
        #[allow(unsafe_code)]
        unsafe {
            libc::shutdown(self.shared.listener.as_raw_fd(), libc::SHUT_RDWR);
        }
    }
}

impl Shared {
    fn spawn_copy(self: &Arc<Self>, from: Arc<TcpStream>, to: Arc<TcpStream>) {
        let host = self.clone();
        let _ = to.set_nodelay(true);
        thread::spawn(move || {
            let mut buffer = [0; 16 * 1024];
            while let Ok(length @ 1..) = (&*from).read(&mut buffer) {
                thread::sleep(ONE_WAY_DELAY);
                if host.corrupts_next.swap(false, Ordering::SeqCst) {
                    buffer[length - 1] ^= 1;
                }
                if !host.is_frozen.load(Ordering::SeqCst) {
                    let _ = (&*to).write_all(&buffer[..length]);
                }
            }
            if !host.is_frozen.load(Ordering::SeqCst) {
                let _ = to.shutdown(Shutdown::Both);
            }
        });
    }
}

/// Makes the kernel discard every packet for `socket`, without a reply.
///
/// Linux sends packets with a TTL of 64, so none of them reaches this minimum. Unlike a socket
/// filter, the option needs no privilege.
fn drop_packets(socket: &impl AsRawFd) {
    let min_ttl: libc::c_int = 255;
    // SAFETY: `min_ttl` outlives the call, which copies it.
    #[allow(unsafe_code)]
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const min_ttl).cast(),
            size_of_val(&min_ttl) as libc::socklen_t,
        )
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}
