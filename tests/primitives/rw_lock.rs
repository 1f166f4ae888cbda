//! `RwLock`.

use std::thread;

use leasehold::ErrorKind;
use leasehold::testing::Server;
use test_support::prelude::*;

#[test]
fn readers_share_it_and_a_writer_has_it_alone() {
    let server = Server::start().unwrap();
    let (ours, theirs) = (
        server.client().rw_lock("job"),
        server.client().rw_lock("job"),
    );
    let reader = ours.read().unwrap();
    let other_reader = theirs.read().unwrap();
    assert_eq!(theirs.inspect().unwrap().holder_count, 2);
    let third = server.client().rw_lock("job");
    assert_eq!(third.try_write().unwrap_err().kind(), ErrorKind::WouldBlock);
    drop((reader, other_reader));
    let _writer = third.write().unwrap();
    assert_eq!(ours.try_read().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn new_readers_wait_behind_a_writer_that_waits() {
    let server = Server::start().unwrap();
    let reader = server.client().rw_lock("job").read().unwrap();
    thread::scope(|scope| {
        scope.spawn(|| server.client().rw_lock("job").write().unwrap().unlock());
        let late = server.client().rw_lock("job");
        eventually("the writer waits", || {
            late.inspect().unwrap().waiter_count == 1
        });
        assert_eq!(late.try_read().unwrap_err().kind(), ErrorKind::WouldBlock);
        drop(reader);
    });
}

#[test]
fn a_writer_can_go_on_as_a_reader() {
    let server = Server::start().unwrap();
    let (ours, theirs) = (
        server.client().rw_lock("job"),
        server.client().rw_lock("job"),
    );
    let reader = ours.write().unwrap().downgrade().unwrap();
    theirs.try_read().unwrap().unlock().unwrap();
    reader.unlock().unwrap();
}
