//! The library does not abort its host process, print panics, or claim process-wide state early.

use std::cell::OnceCell;
use std::error::Error as _;
use std::{io, iter, thread};

use leasehold::{Client, ErrorKind, Event};
use rustix::process::{Resource, Rlimit, getuid, setrlimit};
use test_support::prelude::*;

#[track_caller]
fn assert_succeeds(role: impl Fn() + Copy, args: &[&str]) {
    let mut child = args
        .iter()
        .fold(Child::builder(role), |child, arg| child.arg(arg))
        .spawn();
    let status = child.wait(TIMEOUT).expect("the child exits");
    let stderr = child.stderr();
    assert!(status.success(), "{args:?}: {status}: {stderr}");
}

#[test]
#[ignore = "child process entry point"]
fn lock_in_destructor() {
    exit_with_parent();
    fn lock_all(client: &Client) {
        let (lock, mutex) = (client.rw_lock("a"), client.reentrant_mutex("b"));
        let _readers = [lock.read().unwrap(), lock.read().unwrap()];
        let _guards = [mutex.lock().unwrap(), mutex.try_lock().unwrap()];
        let _guard = client.mutex("c").lock().unwrap();
    }
    struct LockOnDrop(Client);
    impl Drop for LockOnDrop {
        fn drop(&mut self) {
            lock_all(&self.0);
        }
    }
    thread_local! {
        static BEFORE: OnceCell<LockOnDrop> = const { OnceCell::new() };
        static AFTER: OnceCell<LockOnDrop> = const { OnceCell::new() };
    }
    // Whatever the destruction order, one of the two outlives the library's thread-locals.
    let worker = thread::spawn(|| {
        let client = Client::open(&child_args()[0]).unwrap();
        for key in [&BEFORE, &AFTER] {
            key.with(|cell| lock_all(&cell.get_or_init(|| LockOnDrop(client.clone())).0));
        }
    });
    worker.join().unwrap();
}

#[test]
fn reentrant_locks_work_in_thread_local_destructors() {
    let scene = ProxiedServer::start();
    assert_succeeds(lock_in_destructor, &[&scene.server.url()]);
    assert!(scene.client().list("*").unwrap().is_empty());
}

#[test]
#[ignore = "child process entry point"]
fn build_tls_client() {
    exit_with_parent();
    let _client = Client::open("rediss://127.0.0.1:1/").unwrap();
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
}

#[test]
fn building_a_tls_client_installs_no_crypto_provider() {
    assert_succeeds(build_tls_client, &[]);
}

fn forbid_new_threads() {
    if getuid().is_root() {
        // SAFETY: `setuid` has no memory preconditions. Root is exempt from the limit below.
        assert_eq!(unsafe { libc::setuid(65534) }, 0);
    }
    setrlimit(
        Resource::Nproc,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )
    .unwrap();
}

#[test]
#[ignore = "child process entry point"]
fn exhaust_threads() {
    exit_with_parent();
    // Even a panic that the library catches must fail the test.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    let args = child_args();
    let builder = match &args[1..] {
        [url] => Client::builder().url(url),
        urls => Client::builder().redlock(urls),
    };
    let lock = |client: Client| client.mutex("job").try_lock().map(drop);
    let result = match args[0].as_str() {
        "before build" => {
            forbid_new_threads();
            builder.build().and_then(lock)
        }
        "after build" => {
            let client = builder.build().unwrap();
            forbid_new_threads();
            lock(client)
        }
        _ => {
            // An existing pool leaves the observer's thread as the only one to spawn.
            let manager = leasehold::ConnectionManager::open(&args[1]).unwrap();
            let builder = Client::builder().pool(r2d2::Pool::new(manager).unwrap());
            forbid_new_threads();
            builder.observer(|_: &Event| {}).build().map(drop)
        }
    };
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}");
    assert!(error.to_string().contains("thread"), "{error:?}");
    let cause = iter::successors(error.source(), |&e| e.source())
        .find_map(|e| e.downcast_ref::<io::Error>());
    assert_eq!(
        cause.and_then(io::Error::raw_os_error),
        Some(libc::EAGAIN),
        "{error:?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a thread limit")]
fn spawn_failure_is_reported_with_its_cause() {
    let scene = ProxiedServer::start();
    for when in ["before build", "after build"] {
        assert_succeeds(exhaust_threads, &[when, &scene.server.url()]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a thread limit")]
fn spawn_failure_on_redlock_is_reported_with_its_cause() {
    let nodes = RedlockFixture::start(3);
    let [a, b, c] = [0, 1, 2].map(|i| nodes.nodes[i].server.url());
    for when in ["before build", "after build"] {
        assert_succeeds(exhaust_threads, &[when, &a, &b, &c]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a thread limit")]
fn spawn_failure_of_the_observer_is_reported_with_its_cause() {
    let scene = ProxiedServer::start();
    assert_succeeds(exhaust_threads, &["observer", &scene.server.url()]);
}
