//! Elsewhere, a fenced read can leave its connection inside `MULTI`. twemproxy hangs up on it.

use super::*;

#[test]
#[ignore = "long level"]
fn failed_read_harms_no_other_request() -> TestResult {
    let shards = [Server::start()?];
    let Some(proxy) = Twemproxy::start(&shards, "")? else {
        return Ok(());
    };
    // The read is retried for one TTL.
    let builder = Client::builder().url(&proxy.url).ttl(secs(6));
    let client = builder.pool_size(1).build()?;
    let mutex = client.mutex("job");
    let guard = mutex.lock()?;
    let read = guard.transaction::<()>(redis::pipe().get("data"));
    assert_err(read, ErrorKind::Unavailable);

    guard.lease().verify()?;
    assert_eq!(client.shared_value::<u32>("value").get()?, 0);
    assert_eq!(mutex.inspect()?.state, LockState::Held);
    guard.unlock()?;
    Ok(mutex.try_lock()?.unlock()?)
}
