//! Which of two primaries a Sentinel client believes.
//!
//! These tests reconfigure a sentinel instead of waiting for a failover. That takes effect at an
//! exact point in a call, and the old primary is never demoted.

use test_support::prelude::*;

use crate::deployment::helpers::*;

/// Outlasts the client's cache of the primary's address.
const CACHE_EXPIRY: Duration = ms(600);

/// A reply that takes this long is suspect.
const STALL: Duration = secs(3);

/// Two independent primaries, and a client whose only sentinel names the old one.
struct SplitBrain {
    client: Client,
    sentinel_proxy: Proxy,
    sentinel: Server,
    old: ProxiedServer,
    new: ProxiedServer,
}

impl SplitBrain {
    fn start() -> SplitBrain {
        let old = ProxiedServer::start();
        let sentinel = start_sentinel(old.proxy.port(), 1, NEVER_DOWN_MS);
        let sentinel_proxy = Proxy::to(&sentinel);
        let builder = Client::builder().sentinel(SERVICE_NAME, [sentinel_proxy.url()]);
        let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
        SplitBrain {
            client: builder.ttl(secs(3600)).build().unwrap(),
            sentinel_proxy,
            sentinel,
            old,
            new: ProxiedServer::start(),
        }
    }

    /// Makes the sentinel name the new primary.
    fn switch(&self) {
        let mut switch = redis::pipe();
        switch.cmd("SENTINEL").arg("REMOVE").arg(SERVICE_NAME);
        switch.cmd("SENTINEL").arg("MONITOR").arg(SERVICE_NAME);
        switch.arg("127.0.0.1").arg(self.new.proxy.port()).arg(1);
        switch.exec(&mut self.sentinel.connection()).unwrap();
    }

    /// Like [`switch`](Self::switch), but the client's next request has to ask the sentinel.
    fn switch_and_expire(&self) {
        self.switch();
        thread::sleep(CACHE_EXPIRY);
    }

    /// Starts `call`, and runs `meanwhile` before the old primary's reply to `request` arrives.
    fn interrupt<T: Send + 'static>(
        &self,
        call: impl FnOnce(Client) -> T + Send + 'static,
        request: impl Matcher,
        meanwhile: impl FnOnce() -> leasehold::Result<()>,
    ) -> T {
        let reply = self.old.proxy.once(request, Action::WithholdReply);
        let client = self.client.clone();
        let call = thread::spawn(move || call(client));
        assert!(reply.wait_hit(TIMEOUT));
        meanwhile().unwrap();
        reply.remove();
        join_thread(call)
    }
}

#[test]
fn slow_answer_of_a_sentinel_is_not_reused() -> TestResult {
    let servers = SplitBrain::start();
    let delay = Action::DelayReply(CACHE_EXPIRY);
    servers.sentinel_proxy.once(named("SENTINEL"), delay);
    servers.client.ping()?;
    servers.switch();
    let _guard = servers.client.mutex("job").lock()?;
    assert!(servers.new.exists("job"));
    Ok(())
}

#[test]
fn read_from_a_replaced_primary_is_repeated() -> TestResult {
    let servers = SplitBrain::start();
    servers.old.query::<()>("SET value 1");
    servers.new.query::<()>("SET value 2");
    let read = |client: Client| client.shared_value::<u8>("value").get();
    let value = servers.interrupt(read, named("GET"), || {
        servers.switch_and_expire();
        servers.client.ping().map(drop)
    })?;
    assert_eq!(value, 2);
    Ok(())
}

#[test]
fn ping_fails_if_no_sentinel_confirms_the_primary() -> TestResult {
    let servers = SplitBrain::start();
    servers.client.ping()?;
    servers.sentinel_proxy.partition();
    thread::sleep(CACHE_EXPIRY);
    assert_fails(servers.client.ping(), ErrorKind::Unavailable);
    Ok(())
}

#[test]
fn listing_follows_a_failover_during_its_scan() -> TestResult {
    let servers = SplitBrain::start();
    let holder = client_with_long_timeouts(servers.old.builder());
    let _stale = holder.mutex("job").lock()?;
    assert_eq!(servers.client.list("*")?.len(), 1);
    let list = |client: Client| client.list("*");
    let locks = servers.interrupt(list, named("SCAN"), || {
        servers.switch_and_expire();
        Ok(())
    })?;
    assert!(locks.is_empty(), "{locks:?}");
    Ok(())
}

#[test]
fn listing_does_not_report_the_locks_of_a_replaced_primary() -> TestResult {
    let servers = SplitBrain::start();
    let holder = client_with_long_timeouts(servers.old.builder());
    let _stale = holder.mutex("job").lock()?;
    // Loads the script, so that the withheld reply is not `NOSCRIPT`.
    assert_eq!(servers.client.list("*")?.len(), 1);
    let list = |client: Client| client.list("*");
    let locks = servers.interrupt(list, is_admin, || {
        servers.switch_and_expire();
        servers.client.ping().map(drop)
    });
    match locks {
        Ok(locks) => assert!(locks.is_empty(), "{locks:?}"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable),
    }
    Ok(())
}

/// The sentinels may need two seconds to learn of a failover that the stall has caused.
#[test]
#[ignore = "long level"]
fn commit_after_a_stall_needs_a_later_answer_from_the_sentinels() {
    let servers = SplitBrain::start();
    let commit = |client: Client| {
        let guard = client.mutex("job").lock().unwrap();
        guard.transaction::<()>(redis::pipe().incr("data", 1))
    };
    let mut resumed_at = Instant::now();
    let result = servers.interrupt(commit, named("EXEC"), || {
        servers.sentinel_proxy.partition();
        thread::sleep(STALL);
        resumed_at = Instant::now();
        Ok(())
    });
    assert_fails(result, ErrorKind::Indeterminate);
    assert!(resumed_at.elapsed() >= secs(2));
}

/// The failure that left the release to the background may have been the start of a failover.
#[test]
fn deferred_release_is_repeated_on_the_new_primary() -> TestResult {
    let servers = SplitBrain::start();
    let guard = servers.client.mutex("job").lock()?.into_sendable();
    let owner: Vec<u8> = servers.old.query("GET job");
    let replicate = redis::Cmd::set_ex("job", owner, 3600);
    replicate.exec(&mut servers.new.server.connection())?;

    servers.old.proxy.once(is_release, Action::Reject);
    let release = |_| guard.unlock();
    servers.interrupt(release, is_release, || {
        servers.switch();
        Ok(())
    })?;
    eventually("the lock is free", || !servers.new.exists("job"));
    Ok(())
}
