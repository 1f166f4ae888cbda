//! A setting either takes effect or is rejected.

use leasehold::{Client, ConnectionManager, ErrorKind};
use test_support::prelude::*;

#[test]
fn explicit_permit_limit_survives_idle_periods() {
    let scene = ProxiedServer::start();
    let semaphore = scene.client().semaphore("job", 10);
    semaphore.set_permits(2).unwrap();
    for _ in 0..2 {
        let permits = [(); 2].map(|()| semaphore.try_acquire().unwrap());
        assert_eq!(
            semaphore.try_acquire().unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        drop(permits);
        assert_eq!(semaphore.available_permits().unwrap(), 2);
        let hours = scene.query::<i64>("TTL {job}:lh:sem:record") / 3600;
        assert!((167..=168).contains(&hours), "retained for {hours} h");
    }
    semaphore.reset_permits().unwrap();
    assert_eq!(semaphore.available_permits().unwrap(), 10);
}

#[test]
fn pool_size_conflicts_with_pool() {
    let scene = ProxiedServer::start();
    let pool = r2d2::Pool::new(ConnectionManager::open(&scene.server.url()).unwrap()).unwrap();
    let error = Client::builder()
        .pool(pool)
        .pool_size(2)
        .build()
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidOptions);
}

#[test]
fn multi_mutex_validates_all_names_before_sending() {
    let scene = ProxiedServer::start();
    let error = scene.client().multi_mutex(["a", "x}y"]).lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName);
    assert_eq!(scene.proxy.count(is_acquire), 0);
}
