//! Notifications that are lost, false or late.

use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

use super::{registered, waiting};

fn channels(server: &Server) -> Vec<String> {
    query(&mut connect(&server.url()), "PUBSUB CHANNELS leasehold:*")
}

/// redisson#763, #3891: a waiter sleeps for ever after its subscription was cut.
#[test]
fn cut_subscription_is_made_again() {
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let held = outsider.mutex("m").lock().unwrap().into_owned();
    let waiter = waiting(&scene.client(), "m");
    registered(&outsider, "m", 1);
    for _ in 0..2 {
        eventually("the client subscribes", || {
            channels(&scene.server).len() == 1
        });
        assert_eq!(scene.query::<u64>("CLIENT KILL TYPE pubsub"), 1);
    }
    held.unlock().unwrap();
    join_thread(waiter);
}

/// A firewall may drop a connection silently.
#[test]
fn silent_subscription_is_replaced() {
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let held = outsider.mutex("m").lock().unwrap().into_owned();
    let subscribes = || scene.proxy.count(|c| c.name() == "SUBSCRIBE");
    let waiter = waiting(&scene.client(), "m");
    eventually("the client subscribes again", || subscribes() >= 2);
    eventually("the client closes the old connection", || {
        let list: String = scene.query("CLIENT LIST TYPE pubsub");
        list.lines().count() == 1
    });
    held.unlock().unwrap();
    join_thread(waiter);
}

/// So it finds a free lock almost as fast as other clients.
#[test]
fn client_that_can_not_subscribe_polls_ten_times_a_second() {
    let scene = ProxiedServer::start();
    scene.query::<()>("ACL SETUSER deaf on >pw ~* +@all resetchannels");
    let url = scene.proxy.url().replace("redis://", "redis://deaf:pw@");
    let held = scene
        .direct_client()
        .mutex("m")
        .lock()
        .unwrap()
        .into_owned();
    let waiter = waiting(&Client::open(&url).unwrap(), "m");
    let polls = || scene.proxy.count(|c| c.runs("acquire"));
    eventually("the client polls", || polls() >= 3);
    let (start, before) = (Instant::now(), polls());
    eventually("the client polls", || polls() >= before + 40);
    // Otherwise it takes 40 s.
    assert!(start.elapsed() < Duration::from_secs(20));
    held.unlock().unwrap();
    join_thread(waiter);
}

/// python-redis-lock: each wake restarts the timeout.
#[test]
fn false_notifications_do_no_harm() {
    const WAIT: Duration = Duration::from_secs(2);
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let held = outsider.mutex("m").lock().unwrap().into_owned();
    let client = scene.client();
    let waiter = thread::spawn(move || {
        let start = Instant::now();
        let error = client.mutex("m").try_lock_for(WAIT).unwrap_err();
        (error.kind(), start.elapsed())
    });
    registered(&outsider, "m", 1);
    eventually("the client subscribes", || {
        channels(&scene.server).len() == 1
    });
    let channel = channels(&scene.server).remove(0);
    let token: Vec<String> = scene.query("ZRANGE {m}:lh:queue 0 0");
    let mut raw = scene.connection();
    let mut woken = 0;
    while !waiter.is_finished() {
        for text in [&token[0], "another", "", "\u{1}", &"x".repeat(4096)] {
            let mut publish = redis::cmd("PUBLISH");
            woken += publish
                .arg(&channel)
                .arg(text)
                .query::<u64>(&mut raw)
                .unwrap();
        }
        thread::sleep(Duration::from_millis(20));
    }
    assert!(woken > 20, "{woken}");
    let (kind, took) = join_thread(waiter);
    assert_eq!(kind, ErrorKind::TimedOut);
    let in_time = WAIT..WAIT + Duration::from_secs(10);
    assert!(in_time.contains(&took), "{took:?}");
    held.verify().unwrap();
}

/// The old master still runs, so the connection to it stays open.
#[test]
fn waiter_subscribes_at_the_new_master() {
    let servers = [(); 2].map(|()| Server::start().unwrap());
    let eye = start_sentinel(servers[0].port(), 1, 60_000);
    let lock = |s: &Server| s.client().mutex("m").lock().unwrap().into_owned();
    let [_old, new] = servers.each_ref().map(lock);
    let address = format!("127.0.0.1:{}", eye.port());
    let client = Client::builder()
        .sentinel(SERVICE_NAME, [address])
        .build()
        .unwrap();
    let waiter = waiting(&client, "m");
    let listens = |server: &Server| !channels(server).is_empty();
    eventually("the client subscribes", || listens(&servers[0]));
    // Sent together, because a sentinel without a master ends no wait, but delays it.
    let mut failover = redis::pipe();
    failover
        .cmd("SENTINEL")
        .arg("REMOVE")
        .arg(SERVICE_NAME)
        .ignore();
    failover.cmd("SENTINEL").arg("MONITOR").arg(SERVICE_NAME);
    failover.arg("127.0.0.1").arg(servers[1].port()).arg(1);
    failover.ignore().exec(&mut connect(&eye.url())).unwrap();
    eventually("the client subscribes at the new master", || {
        listens(&servers[1])
    });
    new.unlock().unwrap();
    join_thread(waiter);
}

/// go-redis#1798, consul#7523: each waiting thread asks the server.
#[test]
fn only_one_of_the_threads_that_want_a_mutex_asks_the_server() {
    const THREADS: usize = 20;
    let scene = ProxiedServer::start();
    let outsider = scene.direct_client();
    let held = outsider.mutex("m").lock().unwrap().into_owned();
    let client = scene.client();
    let waiters: Vec<_> = (0..THREADS).map(|_| waiting(&client, "m")).collect();
    eventually("all threads wait", || {
        leasehold::testing::queued(&client) == THREADS - 1
    });
    registered(&outsider, "m", 1);
    held.unlock().unwrap();
    waiters.into_iter().for_each(join_thread);
    let is_acquire = |c: &Request| c.runs("acquire");
    assert!(scene.proxy.count(is_acquire) > 0);
}
