//! `ReentrantMutex`.

use leasehold::ErrorKind;
use leasehold::testing::Server;

#[test]
fn its_thread_can_lock_it_again_and_the_last_guard_releases_it() {
    let server = Server::start().unwrap();
    let (ours, theirs) = (server.client(), server.client().mutex("job"));
    let mutex = ours.reentrant_mutex("job");
    let outer = mutex.lock().unwrap();
    let inner = mutex.lock().unwrap();
    assert_eq!(inner.depth(), 2);
    assert_eq!(inner.fencing_token(), outer.fencing_token());
    drop(outer);
    assert_eq!(theirs.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(inner);
    drop(theirs.try_lock().unwrap());
}

#[test]
fn another_thread_has_to_wait() {
    let server = Server::start().unwrap();
    let mutex = server.client().reentrant_mutex("job");
    let _guard = mutex.lock().unwrap();
    std::thread::scope(|scope| {
        let other = scope.spawn(|| mutex.try_lock().map(drop).unwrap_err().kind());
        assert_eq!(other.join().unwrap(), ErrorKind::WouldBlock);
    });
}
