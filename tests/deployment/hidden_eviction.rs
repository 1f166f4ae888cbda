//! Servers whose `INFO` omits the memory limit or the eviction policy, as Redis Cloud's does.

use rstest::rstest;
use test_support::prelude::*;

#[rstest]
#[case::evicting_policy("maxmemory_policy:volatile-lru", false)]
#[case::evicting_policy_without_a_limit("maxmemory:0\r\nmaxmemory_policy:volatile-lru", true)]
#[case::safe_policy("maxmemory_policy:noeviction\r\nevicted_keys:7", true)]
#[case::no_evictions_so_far("evicted_keys:0", true)]
#[case::evictions("evicted_keys:1", false)]
fn acquire_is_refused_if_the_server_may_evict(#[case] info: &str, #[case] is_allowed: bool) {
    let redis = ProxiedServer::start();
    let reply = reply_with(&format!("${}\r\n{info}", info.len()));
    redis.proxy.always(named("INFO"), reply);
    let client = client_with_long_timeouts(redis.builder());
    let expected = (!is_allowed).then_some(ErrorKind::Unsupported);
    assert_eq!(error_kind(client.mutex("job").try_lock()), expected);
}
