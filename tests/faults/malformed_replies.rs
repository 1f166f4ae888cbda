//! Replies that no Redis server sends cause errors, but no panics and no orphaned locks.

use std::assert_matches;

use leasehold::ErrorKind::{Script, Unavailable};

use crate::faults::util::*;

const REPLIES: &[&[u8]] = &[
    b"$-1\r\n",
    b"_\r\n",
    b":7\r\n",
    b":-7\r\n",
    b":9223372036854775807\r\n",
    b"*0\r\n",
    b"*1\r\n:7\r\n",
    b"*2\r\n$-1\r\n*0\r\n",
    b"*2\r\n$7\r\ngranted\r\n$3\r\nabc\r\n",
    b"*2\r\n$9\r\npremature\r\n$0\r\n\r\n",
    b"*5\r\n*0\r\n*0\r\n*0\r\n*0\r\n*0\r\n",
    b"+OK\r\n",
    b"$5\r\nhello\r\n",
    b"#t\r\n",
    b"%1\r\n$1\r\na\r\n:1\r\n",
    b"-\r\n",
    b"nonsense\r\n",
    b"\r\n\r\n",
    b"$3\r\nabcdef\r\n",
    b"$100\r\nshort\r\n",
    b"$4\r\n\xff\xfe\xc3A\r\n",
    b"\0\xff\xfe\x80",
];

/// Runs `test` for each reply with its own proxy and namespace. A panic on any thread fails it.
fn for_each_reply(test: fn(&Proxy, &Client, Action) -> TestResult) {
    static PANICKED: AtomicBool = AtomicBool::new(false);
    isolated(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICKED.store(true, Ordering::SeqCst);
            default_hook(info);
        }));
        let deeply_nested = "*1\r\n".repeat(100_000) + ":1\r\n";
        let replies = [REPLIES, &[deeply_nested.as_bytes()]].concat();
        let redis = ProxiedServer::start();
        // The client of a finished case still repeats its rollbacks. If its proxy were dropped, a
        // test in another process could get that port, and would receive them.
        let proxies: Vec<_> = replies.iter().map(|_| redis.another_proxy()).collect();
        for_each(0..replies.len(), |i| {
            let proxy = &proxies[i];
            let builder = Client::builder().url(proxy.url()).ttl(LONG_TTL);
            let client = builder.namespace(i.to_string().as_str()).build().unwrap();
            test(proxy, &client, ReplaceReply(replies[i].to_vec())).unwrap();
        });
        assert!(!PANICKED.load(Ordering::SeqCst));
    });
}

#[track_caller]
fn assert_rejected<T>(result: leasehold::Result<T>) {
    let error = result.map(drop).unwrap_err();
    assert_matches!(error.kind(), Script | Unavailable, "{error:?}");
    assert_eq!(error.name(), Some("job"));
}

#[test]
fn acquire_fails_and_is_rolled_back() {
    for_each_reply(|proxy, client, reply| {
        let mutex = client.mutex("job");
        let rule = proxy.always(is_acquire, reply);
        assert_rejected(mutex.try_lock());
        assert_rejected(mutex.try_lock_for(ms(150)));
        assert!(rule.wait_hit(TIMEOUT));
        rule.remove();
        Ok(mutex.try_lock_for(TIMEOUT)?.unlock()?)
    });
}

#[test]
#[ignore = "long level"]
fn renewal_is_retried() {
    for_each_reply(|proxy, client, reply| {
        proxy.rule(is_renewal, reply, Times::N(2));
        let guard = client.mutex("job").with_ttl(secs(15)).lock()?;
        wait_for_renewals(client, 1);
        assert!(client.metrics().renewal_failures > 0);
        Ok(guard.unlock()?)
    });
}

#[test]
#[ignore = "long level"]
fn release_is_reported_as_failed() {
    for_each_reply(|proxy, client, reply| {
        let mutex = client.mutex("job");
        let rule = proxy.always(is_release, reply);
        // A reply that breaks the connection leaves the release unconfirmed, which is no error.
        let result = mutex.lock()?.unlock();
        if let Err(error) = result {
            assert_eq!(error.kind(), Script, "{error:?}");
        }
        rule.remove();
        assert_eq!(client.metrics().release_errors, 1);
        Ok(mutex.try_lock_for(TIMEOUT)?.lease().verify()?)
    });
}

#[test]
#[ignore = "long level"]
fn inspection_fails_without_ending_the_lease() {
    for_each_reply(|proxy, client, reply| {
        let mutex = client.mutex("job");
        let guard = mutex.lock()?;
        proxy.always(is_admin, reply);
        assert_rejected(guard.lease().verify());
        assert_rejected(mutex.inspect());
        assert_rejected(mutex.force_unlock());
        Ok(guard.unlock()?)
    });
}

#[test]
#[ignore = "long level"]
fn waiter_survives_a_failed_subscription() {
    for_each_reply(|proxy, client, reply| {
        let subscribe = proxy.always(named("SUBSCRIBE"), reply);
        // A fair mutex queues on the server even within one client.
        let mutex = client.fair_mutex("job");
        let guard = mutex.lock()?;
        let waiter = thread::spawn(move || mutex.lock()?.unlock());
        assert!(subscribe.wait_hit(TIMEOUT));
        guard.unlock()?;
        Ok(join_thread(waiter)?)
    });
}
