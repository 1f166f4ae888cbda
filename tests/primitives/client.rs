//! Connection errors, and the auto traits of the client and everything it returns.

use std::fmt::Debug;
use std::io::{self, Write};
use std::net::TcpListener;

use crate::helpers::*;

#[test]
fn unreachable_server_is_named_in_the_error() -> TestResult {
    let server = Server::start()?;
    let mutex = server.client().mutex("job");
    mutex.lock()?.unlock()?;
    server.kill()?;
    let message = error_text(mutex.try_lock(), Unavailable);
    assert!(message.contains(&server.port().to_string()), "{message}");
    Ok(())
}

#[test]
fn http_server_is_rejected() -> TestResult {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
            // Closing with unread input would reset the connection.
            thread::spawn(move || io::copy(&mut stream, &mut io::sink()));
        }
    });
    assert!(Client::open(format!("http://{address}/")).is_err());
    let mutex = Client::open(format!("redis://{address}/"))?.mutex("job");
    let message = error_text(mutex.try_lock(), Unavailable);
    assert!(message.contains("Redis protocol"), "{message}");
    Ok(())
}

#[test]
fn cancellation_does_not_affect_held_locks() -> TestResult {
    let (server, token) = (ProxiedServer::start(), CancellationToken::new());
    let client = server.builder().cancelled_by(&token).build()?;
    let guard = client.mutex("job").lock()?;
    token.cancel();
    guard.lease().verify()?;
    guard.unlock()?;
    assert!(!server.exists("job"));
    Ok(())
}

/// Checked at compile time.
#[test]
fn auto_traits() {
    // If a type has the trait, both impls apply and the marker cannot be inferred.
    trait NotSend<Marker> {}
    impl<T> NotSend<()> for T {}
    impl<T: Send> NotSend<u8> for T {}
    trait NotClone<Marker> {}
    impl<T> NotClone<()> for T {}
    impl<T: Clone> NotClone<u8> for T {}

    fn handle<T: Clone + Send + Sync + Debug + 'static>() {}
    handle::<Client>();
    handle::<Lease>();
    handle::<CancellationToken>();
    handle::<leasehold::connection::ConnectionManager>();
    handle::<leasehold::Mutex>();
    handle::<leasehold::ReentrantMutex>();
    handle::<leasehold::FairMutex>();
    handle::<leasehold::RwLock>();
    handle::<leasehold::Semaphore>();
    handle::<leasehold::MultiMutex>();
    handle::<leasehold::Job>();

    fn error<T: std::error::Error + Send + Sync + 'static>() {}
    error::<leasehold::Error>();

    fn guard<T: NotSend<A> + NotClone<B> + Sync + Debug + 'static, A, B>() {}
    guard::<leasehold::MutexGuard, _, _>();
    guard::<leasehold::ReentrantMutexGuard, _, _>();
    guard::<leasehold::RwLockReadGuard, _, _>();
    guard::<leasehold::RwLockWriteGuard, _, _>();
    guard::<leasehold::MultiMutexGuard, _, _>();
    guard::<leasehold::JobRun, _, _>();

    fn sendable_guard<T: NotClone<A> + Send + Sync + Debug + 'static, A>() {}
    sendable_guard::<leasehold::Sendable<leasehold::MutexGuard>, _>();
    sendable_guard::<leasehold::Sendable<leasehold::RwLockWriteGuard>, _>();
    sendable_guard::<leasehold::Sendable<leasehold::MultiMutexGuard>, _>();
    sendable_guard::<leasehold::Sendable<leasehold::JobRun>, _>();
    sendable_guard::<leasehold::SemaphorePermit, _>();
}

#[test]
fn topology_is_known_without_connecting() -> TestResult {
    use leasehold::connection::TopologyKind::*;

    let urls = [1, 2, 3].map(|port| format!("redis://127.0.0.1:{port}/"));
    for (builder, topology) in [
        (Client::builder().url(&urls[0]), Standalone),
        (Client::builder().sentinel("primary", &urls), Sentinel),
        (Client::builder().cluster(&urls), Cluster),
        (Client::builder().redlock(&urls), Redlock),
    ] {
        assert_eq!(builder.build()?.topology(), topology);
    }
    Ok(())
}

#[test]
fn error_converts_to_an_io_error_and_back() -> TestResult {
    let server = Server::start()?;
    let _guard = server.client().mutex("job").lock()?;
    let error = io::Error::from(server.client().mutex("job").try_lock().unwrap_err());
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    assert_eq!(error.downcast::<leasehold::Error>()?.name(), Some("job"));

    let cancelled = io::Error::from(leasehold::Error::from(Cancelled));
    assert_ne!(cancelled.kind(), io::ErrorKind::Interrupted);
    Ok(())
}

/// Mostly checked at compile time.
#[test]
fn text_may_be_borrowed_or_owned() -> TestResult {
    let urls: &[&str] = &["redis://127.0.0.1:1/"];
    let owned = || String::from("app");
    Client::builder().cluster(urls).build()?;
    Client::builder().redlock(urls).build()?;
    let builder = Client::builder().sentinel(owned(), urls);
    let client = builder.namespace(owned()).label(owned()).build()?;

    let names: &[&str] = &["a", "b"];
    let _ = client.multi_mutex(names);
    let _ = client.multi_mutex(vec![owned()]);
    #[cfg(feature = "cron")]
    let _ = client
        .job("job")
        .with_cron(owned())
        .with_cron_in(owned(), owned());
    Ok(())
}

#[test]
fn constructors_accept_the_items_of_a_slice_of_names() -> TestResult {
    const NAMES: &[&str] = &["orders", "invoices"];
    let client = Client::open("redis://127.0.0.1/")?;
    for name in NAMES {
        assert_eq!(client.mutex(name).name(), *name);
        assert_eq!(client.reentrant_mutex(name).name(), *name);
        assert_eq!(client.fair_mutex(name).name(), *name);
        assert_eq!(client.rw_lock(name).name(), *name);
        assert_eq!(client.semaphore(name, 1).name(), *name);
        assert_eq!(client.job(name).name(), *name);
        #[cfg(feature = "serde")]
        assert_eq!(client.shared_value::<u8>(name).name(), *name);
    }
    Ok(())
}
