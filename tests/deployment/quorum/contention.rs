//! Several clients that want a lock at the same time.

use std::sync::Barrier;
use std::thread;

use leasehold::{BusyAsNone, Client, ErrorKind};
use test_support::prelude::*;

use super::SECOND;

/// Several clients try once, at the same moment. Exactly one client gets the lock, as with a single server. Otherwise a job that
/// is due on three hosts might run on none.
#[test]
fn one_of_several_clients_gets_the_lock() {
    assert_one_winner_at(&RedlockFixture::start(3));
}

#[test]
fn one_client_gets_the_lock_while_a_node_is_down() {
    let quorum = RedlockFixture::start(3);
    quorum.set_partitioned(2, true);
    assert_one_winner_at(&quorum);
}

/// Each client is near one server and far from the other, and the third server is down. So each client is the first at its own
/// server. A client that tries again at once finds the votes split as before.
#[test]
fn one_of_several_distant_clients_gets_the_lock() {
    let quorum = RedlockFixture::start(3);
    let way = |place: usize, node: usize| {
        let proxy = Proxy::start(format!("127.0.0.1:{}", quorum.nodes[node].server.port()));
        let far = SECOND / 8 * u32::from(place != node);
        proxy.rule(|_| true, Action::DelayRequest(far), Times::Always);
        proxy.black_hole(node == 2);
        proxy
    };
    let ways = [0, 1].map(|place| [0, 1, 2].map(|node| way(place, node)));
    let client = |ways: &[Proxy; 3]| {
        let client = Client::builder().redlock(ways.iter().map(Proxy::url));
        client.build().unwrap()
    };
    assert_one_winner(&ways.iter().map(client).collect::<Vec<_>>(), 5);
}

fn assert_one_winner_at(quorum: &RedlockFixture) {
    let clients: Vec<_> = (0..4).map(|_| quorum.client()).collect();
    assert_one_winner(&clients, 30);
}

fn assert_one_winner(clients: &[Client], rounds: usize) {
    for round in 0..rounds {
        let (name, start) = (format!("due:{round}"), Barrier::new(clients.len()));
        let got = thread::scope(|scope| {
            let tries: Vec<_> = clients
                .iter()
                .map(|client| {
                    let (start, name) = (&start, &name);
                    scope.spawn(move || {
                        start.wait();
                        let held = client.mutex(name).try_lock().busy_as_none().unwrap();
                        // Wait until all clients have tried.
                        start.wait();
                        held.is_some()
                    })
                })
                .collect();
            tries
                .into_iter()
                .map(|t| t.join().unwrap())
                .filter(|got| *got)
                .count()
        });
        assert_eq!(got, 1, "round {round}");
    }
}

/// Each client may get the vote of one node. It must not wait for the silent node then, or no client would ever get the lock.
#[test]
fn two_clients_make_progress_while_a_node_is_silent() {
    let quorum = RedlockFixture::start(3);
    let clients = [quorum.client(), quorum.client()];
    quorum.nodes[2].proxy.black_hole(true);
    thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| {
                for _ in 0..50 {
                    let held = client.mutex("job").try_lock_for(TIMEOUT).unwrap();
                    held.unlock().unwrap();
                }
            });
        }
    });
    quorum.nodes[2].proxy.black_hole(false);
}

/// Another client holds the lock at the only node that answers. The lock is not busy but unavailable, because no client could
/// acquire it.
#[test]
fn silent_majority_is_not_reported_as_busy() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.builder().io_timeout(SECOND / 5).build().unwrap();
    client.mutex("warm").lock().unwrap().unlock().unwrap();
    let _held = quorum.client().mutex("job").lock().unwrap().into_owned();
    (1..3).for_each(|node| quorum.nodes[node].proxy.black_hole(true));
    for _ in 0..3 {
        let error = on_other_thread(|| client.mutex("job").try_lock().map(drop).unwrap_err());
        assert_eq!(error.kind(), ErrorKind::Quorum, "{error}");
    }
    (1..3).for_each(|node| quorum.nodes[node].proxy.black_hole(false));
}
