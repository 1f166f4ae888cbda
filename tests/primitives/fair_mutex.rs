//! `FairMutex`.

use std::sync::Mutex;
use std::thread;

use leasehold::testing::Server;
use test_support::prelude::*;

#[test]
fn clients_get_it_in_the_order_in_which_they_came() {
    let server = Server::start().unwrap();
    let mutex = server.client().fair_mutex("job");
    let held = mutex.lock().unwrap();
    let order = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for n in 0..5 {
            let (server, order) = (&server, &order);
            scope.spawn(move || {
                let _guard = server.client().fair_mutex("job").lock().unwrap();
                order.lock().unwrap().push(n);
            });
            eventually("it waits", || mutex.waiters().unwrap() == n + 1);
        }
        drop(held);
    });
    assert_eq!(*order.lock().unwrap(), [0, 1, 2, 3, 4]);
}
