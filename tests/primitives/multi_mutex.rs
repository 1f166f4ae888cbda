//! `MultiMutex`.

use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

#[test]
fn it_locks_all_names_or_none() {
    let server = Server::start().unwrap();
    let (ours, theirs) = (server.client(), server.client());
    let both = ours.multi_mutex(["account:1", "account:2"]);
    let second = theirs.mutex("account:2").lock().unwrap();
    assert_eq!(both.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
    theirs
        .mutex("account:1")
        .try_lock()
        .unwrap()
        .unlock()
        .unwrap();
    second.unlock().unwrap();

    let guard = both.lock().unwrap();
    for name in ["account:1", "account:2"] {
        let refused = theirs.mutex(name).try_lock().unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::WouldBlock);
    }
    drop(guard);
    drop(theirs.mutex("account:1").try_lock().unwrap());
}

#[test]
fn two_that_name_the_same_locks_in_another_order_do_not_deadlock() {
    let server = Server::start().unwrap();
    std::thread::scope(|scope| {
        for names in [["a", "b"], ["b", "a"]] {
            let client = server.client();
            scope.spawn(move || {
                for _ in 0..20 {
                    drop(client.multi_mutex(names).lock().unwrap());
                }
            });
        }
    });
}

#[test]
fn a_holder_learns_that_one_of_its_locks_is_lost() {
    let server = Server::start().unwrap();
    let ttl = Duration::from_secs(1);
    let client = Client::builder().url(&server.url()).ttl(ttl);
    let guard = client
        .build()
        .unwrap()
        .multi_mutex(["a", "b"])
        .lock()
        .unwrap();
    server.query::<()>("DEL b");
    let told = guard.lost().recv_timeout(TIMEOUT).unwrap_err();
    assert!(told.is_disconnected());
    assert!(guard.check().is_err());
}
