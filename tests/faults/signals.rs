//! Signals interrupt system calls, but neither fail a request nor lengthen its timeout.

use std::process::{Command, Stdio};
use std::sync::mpsc;

use leasehold::ErrorKind::Unavailable;

use crate::faults::util::*;

static SIGNALS: AtomicUsize = AtomicUsize::new(0);

/// Installs a handler without `SA_RESTART`, which interrupts every blocking call.
#[allow(unsafe_code)]
fn handle(signal: libc::c_int) {
    extern "C" fn count(_: libc::c_int) {
        SIGNALS.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: an all-zero `sigaction` is valid, and the handler only touches an atomic.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = count as extern "C" fn(_) as usize;
        assert_eq!(libc::sigaction(signal, &action, std::ptr::null_mut()), 0);
    }
}

/// Runs `f` while every thread of this process, including the library's, receives signals.
#[allow(unsafe_code)]
fn under_signals<T>(f: impl FnOnce() -> T) -> T {
    handle(libc::SIGUSR1);
    handle(libc::SIGCHLD);
    let (running, stopped) = mpsc::channel::<()>();
    let pid = std::process::id();
    let sender = thread::spawn(move || {
        while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
            for thread in live_threads(pid, "") {
                // SAFETY: `tgkill` has no memory preconditions.
                unsafe { libc::syscall(libc::SYS_tgkill, pid, thread, libc::SIGUSR1) };
            }
            thread::sleep(ms(2));
        }
    });
    let result = f();
    drop(running);
    join_thread(sender);
    assert!(SIGNALS.load(Ordering::Relaxed) > 0);
    result
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    Tcp,
    Tls,
    Unix,
}

/// Runs the given number of cycles on four threads, two of which contend for each lock.
fn cycle_under_signals() -> TestResult {
    const THREADS: usize = 4;
    let [url, root, cycles] = &child_args()[..] else {
        panic!("expected three arguments");
    };
    let cycles: usize = cycles.parse()?;
    let builder = Client::builder().url(url).io_timeout(TIMEOUT);
    let mut builder = builder.connect_timeout(TIMEOUT);
    if url.starts_with("rediss:") {
        builder = builder.tls_roots(root.clone());
    }
    let work = |thread: usize| -> TestResult {
        let mut client = builder.clone().build()?;
        for cycle in 1..=cycles / THREADS {
            // Signals interrupt connecting too.
            if cycle % 20 == 0 {
                client = builder.clone().build()?;
            }
            let guard = client.mutex(format!("job-{}", thread % 2)).lock()?;
            assert!(
                Command::new("true")
                    .stdin(Stdio::null())
                    .status()?
                    .success()
            );
            guard.transaction::<()>(redis::pipe().incr("commits", 1).ignore())?;
            guard.unlock()?;
        }
        Ok(())
    };
    under_signals(|| for_each(0..THREADS, |thread| work(thread).unwrap()));
    send_line(format!("{SIGNALS:?}"));
    Ok(())
}
entry_point!(cycle_under_signals);

/// Set `LEASEHOLD_SIGNAL_CYCLES` for a longer run.
#[rstest]
#[ignore = "long level"]
#[case::tcp(Transport::Tcp)]
#[ignore = "long level"]
#[case::tls(Transport::Tls)]
#[ignore = "long level"]
#[case::unix(Transport::Unix)]
fn no_request_fails_under_signals_and_subprocesses(#[case] transport: Transport) -> TestResult {
    let cycles: u32 = std::env::var("LEASEHOLD_SIGNAL_CYCLES").map_or(Ok(400), |n| n.parse())?;
    let ca = CertificateAuthority::generate();
    let tls = TlsServer::start(&ca, &ca.sign(&["localhost"], false), false);
    let [_, socket]: [String; 2] = tls.server.query("CONFIG GET unixsocket");
    // Selecting a database makes every new connection wait for a reply.
    let url = match transport {
        Transport::Tcp => format!("{}1", tls.server.url()),
        Transport::Tls => format!("{}1", tls.url()),
        Transport::Unix => format!("redis+unix://{socket}?db=1"),
    };
    let child = Child::builder(cycle_under_signals)
        .arg(url)
        .arg(ca.root_pem());
    let mut child = child.arg(cycles).spawn();
    let signals = child.recv_line(cycles * ms(400));
    child.assert_success(TIMEOUT);
    let mut raw = connect(&format!("{}1", tls.server.url()));
    assert_eq!(query::<u32>(&mut raw, "GET commits"), cycles);
    println!("{transport:?}: {cycles} cycles, {signals} signals");
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start as fn() -> _)]
#[case::sentinel(Sentinel::start as fn() -> _)]
#[case::cluster((|| Cluster::with_args([])) as fn() -> _)]
#[case::redlock(Redlock::start as fn() -> _)]
#[ignore = "long level"]
fn slow_replies_are_awaited_across_signals<T: Topology>(#[case] start: fn() -> T) {
    isolated(|| -> TestResult {
        let servers = start();
        let client = client_with_long_timeouts(servers.builder_as("default", "any"));
        servers.proxy().always(any_request, DelayReply(ms(30)));
        under_signals(|| {
            let guard = client.mutex("job").with_ttl(secs(6)).try_lock()?;
            wait_for_renewals(&client, 1);
            guard.unlock()
        })?;
        assert_eq!(client.metrics().renewal_failures, 0);
        assert_eq!(servers.proxy().count(is_acquire), 1);
        Ok(())
    });
}

#[test]
fn signals_do_not_restart_the_timeout() {
    isolated(|| -> TestResult {
        let redis = ProxiedServer::start();
        redis.proxy.always(named("PING"), DropReply);
        let client = redis.builder().io_timeout(ms(300)).build()?;
        // The signals continue until the call returns, so a restarted timeout would never end.
        let (elapsed, result) = under_signals(|| timed(|| client.ping()));
        assert_err(result, Unavailable);
        assert!(elapsed >= ms(300), "{elapsed:?}");
        Ok(())
    });
}

fn lock_and_unlock() -> TestResult {
    let builder = Client::builder().url(&child_args()[0]).io_timeout(secs(3));
    let guard = builder.ttl(LONG_TTL).build()?.mutex("job").lock()?;
    Ok(guard.unlock()?)
}
entry_point!(lock_and_unlock);

/// The timeout passes while the process is stopped, but the reply is there when it continues.
#[test]
fn reply_that_arrives_during_a_long_stop_is_read() {
    let redis = ProxiedServer::start();
    let release = redis.proxy.once(is_release, DelayReply(secs(2)));
    let mut child = Child::builder(lock_and_unlock).arg(redis.spec()).spawn();
    assert!(release.wait_hit(TIMEOUT));
    child.pause();
    thread::sleep(secs(4));
    child.resume();
    child.assert_success(TIMEOUT);
}
