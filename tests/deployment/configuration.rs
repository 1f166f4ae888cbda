//! URLs, pools and options. A setting either takes effect or is rejected.

use leasehold::connection::{ConnectionManager, Credentials};
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const YEAR: Duration = secs(365 * 86_400);

fn at(url: &str) -> ClientBuilder {
    Client::builder().url(url)
}

fn standalone() -> ClientBuilder {
    at(CLOSED[0])
}

fn redlock() -> ClientBuilder {
    Client::builder().redlock(CLOSED)
}

#[rstest]
#[case(Client::builder(), "no server")]
#[case(at("http://h"), "not a Redis URL")]
#[case(standalone().ttl(ms(49)), "ttl")]
#[case(standalone().ttl(YEAR + ms(1)), "ttl")]
#[case(standalone().io_timeout(Duration::ZERO), "io_timeout")]
#[case(standalone().connect_timeout(secs(61)), "connect_timeout")]
#[case(standalone().pool_size(0), "pool_size")]
#[case(standalone().pool_size(1001), "pool_size")]
#[case(standalone().namespace("n".repeat(257)), "namespace")]
#[case(standalone().namespace("a\nb"), "namespace")]
#[case(standalone().namespace("prod "), "namespace")]
#[case(standalone().namespace("{prod}"), "namespace")]
#[case(standalone().namespace("\"prod\""), "namespace")]
#[case(standalone().namespace("'prod'"), "namespace")]
#[case(standalone().namespace("prod:"), "namespace")]
#[case(standalone().namespace("a:lh"), "namespace")]
#[case(standalone().namespace("a:lh:b"), "namespace")]
#[case(standalone().label("l".repeat(129)), "label")]
#[case(standalone().max_ttl(secs(60)), "max_ttl: applies only to Redlock")]
#[case(Client::builder().cluster([""; 0]), "no cluster node")]
#[case(Client::builder().cluster(["redis://h/2"]), "selects a database")]
#[case(Client::builder().cluster(["http://h"]), "not a Redis URL")]
#[case(Client::builder().redlock([""; 0]), "no Redlock node")]
#[case(Client::builder().redlock(["127.0.0.1"]), "not a Redis URL")]
#[case(redlock().min_replicas(1), "min_replicas")]
#[case(redlock().ttl(secs(120)), "maximum TTL")]
#[case(redlock().max_ttl(secs(1)).ttl(secs(2)), "maximum TTL")]
fn invalid_option_is_named(#[case] builder: ClientBuilder, #[case] message: &str) {
    assert_contains(assert_invalid(builder), message);
}

#[rstest]
#[case(standalone().ttl(ms(50)).io_timeout(ms(1)))]
#[case(standalone().ttl(YEAR).connect_timeout(secs(60)).pool_size(1000))]
#[case(standalone().namespace("n".repeat(256)).label("l".repeat(128)))]
fn limits_are_inclusive(#[case] builder: ClientBuilder) {
    builder.build().unwrap();
}

#[rstest]
#[case::no_service("", &["h:1"])]
#[case::no_sentinel("main", &[])]
#[case::duplicate("main", &["h:1", "redis://h:1/"])]
#[case::duplicate_default_port("main", &["h", "h:26379"])]
#[case::scheme("main", &["http://h:1"])]
#[case::malformed("main", &["redis://u:s3cret@[nonsense"])]
#[case::password_as_host("main", &["localhost", "password=s3cret"])]
fn invalid_sentinels_are_rejected(#[case] service: &str, #[case] sentinels: &[&str]) {
    assert_invalid(Client::builder().sentinel(service, sentinels.iter().copied()));
}

#[test]
fn duplicate_redlock_node_is_rejected() {
    let urls = ["redis://h:1", "redis://h:2", "redis://user:s3cret@h:1/"];
    let error = assert_invalid(Client::builder().redlock(urls));
    assert_contains(error, "h:1 is listed twice");
}

#[test]
fn max_ttl_limits_fixed_leases_and_cooldowns() {
    let mutex = || redlock().build().unwrap().mutex("job");
    let fixed = mutex().with_options(fixed_lease(secs(120)));
    assert_fails(fixed.try_lock(), ErrorKind::InvalidOptions);
    let cooldown = mutex().with_options(hold_at_least(secs(120)));
    assert_fails(cooldown.try_lock(), ErrorKind::InvalidOptions);
}

#[test]
fn options_without_an_effect_are_rejected() -> TestResult {
    let pool = r2d2::Pool::builder();
    let pool = pool.build(ConnectionManager::open(CLOSED[0])?)?;
    let pooled = || Client::builder().pool(pool.clone());
    pooled().build()?;
    assert_invalid(pooled().pool_size(2));
    assert_invalid(pooled().tls_insecure(true));
    assert_invalid(pooled().credentials_provider(|| Ok(Credentials::new(""))));
    assert_invalid(standalone().tls_insecure(true));
    for builder in [pooled(), standalone(), redlock()] {
        assert_invalid(builder.address_mapping(|host, port| (host.into(), port)));
    }
    Ok(())
}

#[test]
fn url_and_connection_info_select_the_user_and_database() -> TestResult {
    let server = Server::start()?;
    let mut admin = server.connection();
    query::<()>(
        &mut admin,
        &portable_acl("ACL SETUSER a:b on >p@ss/w:rd?#% ~* &* +@all"),
    );
    query::<()>(&mut admin, "ACL SETUSER default off");
    let url = with_credentials(&server.url(), "a%3Ab:p%40ss%2Fw%3Ard%3F%23%25") + "3";
    renew_and_hand_off(at(&url))?;
    let info = redis::Client::open(&*url)?.get_connection_info().clone();
    let client = Client::builder().connection(info).build()?;
    let _guard = client.mutex("job").lock()?;
    assert!(exists(&mut connect(&url), "job"));
    assert_eq!(query::<u64>(&mut admin, "DBSIZE"), 0);
    Ok(())
}

/// These are the parameters of redis-py, which may be holding the same locks.
#[test]
fn query_selects_the_user_and_database() -> TestResult {
    let server = Server::start()?;
    server.query::<()>(&portable_acl("ACL SETUSER job on >s3cret&+ ~* &* +@all"));
    server.query::<()>("ACL SETUSER default -@scripting");
    let socket = format!("unix://{}", server.unix_socket().unwrap().display());
    let mut database = connect(&(server.url() + "2"));
    for base in [server.url(), server.url() + "2", socket] {
        for credentials in ["username=job&password", "user=job&pass"] {
            let url = format!("{base}?db=2&family=0&protocol=3&{credentials}=s3cret%26%2B");
            let _guard = Client::open(&url)?.mutex("job").lock()?;
            assert!(exists(&mut database, "job"), "{url}");
        }
    }
    Ok(())
}

#[rstest]
#[case::ioredis("redis://h?family=0&connectTimeout=5&maxRetriesPerRequest=3&keepAlive=1")]
#[case::redis_py("redis://h?socket_keepalive=1&health_check_interval=5&encoding=utf-8&protocol=3")]
#[case::go_redis("redis://h?max_retries=3&min_idle_conns=1&pool_fifo=true&read_buffer_size=9")]
#[case::lettuce("redis://h?timeout=10s&clientName=app&libraryName=lettuce")]
#[case::ruby("redis://h?reconnect_attempts=3&driver=hiredis&id=app")]
#[case::dotnet("redis://h?abortConnect=false&syncTimeout=5000&allowAdmin=true")]
#[case::redundant_plaintext("redis://h?ssl=false&tls=False&readBufferSize=9")]
#[case::celery("rediss://h?ssl_cert_reqs=CERT_REQUIRED")]
#[case::redundant_tls("rediss://h?ssl=True&ssl_cert_reqs=required&ssl_check_hostname=true")]
fn harmless_parameters_of_other_clients_are_ignored(#[case] url: &str) -> TestResult {
    let builder = Client::builder;
    at(url).build()?;
    builder().redlock([url]).build()?;
    builder().cluster([url]).build()?;
    builder().sentinel(url, [url]).build()?;
    ConnectionManager::open(url)?;
    Ok(())
}

#[rstest]
#[case("redis://h/1?db=2", "database twice")]
#[case("redis://h/0?db=2", "database twice")]
#[case("redis://h?db=1&db=2", "database twice")]
#[case("redis://h?db=two", "database")]
#[case("redis://h/-1", "database")]
#[case("redis://:s3cret@h?password=s3cret2", "password twice")]
#[case("redis://a@h?username=b", "username twice")]
#[case("redis://h?database=2", "query parameter")]
#[case("redis://h?DB=2", "query parameter")]
#[case("redis://h?defaultDatabase=2", "query parameter")]
#[case("redis://h?dbindex=2", "query parameter")]
#[case("redis://h?auth[]=s3cret", "query parameter")]
#[case("redis://h?Password=s3cret", "query parameter")]
#[case("redis://h?port=6380", "query parameter")]
#[case("redis://h?master_name=main", "query parameter")]
#[case("redis://h?sentinelMasterId=main", "query parameter")]
#[case("rediss://h?skip_verify=true", "TLS")]
#[case("rediss://h?verifyPeer=NONE", "TLS")]
#[case("rediss://h?ssl_ca_certs=ca.pem", "TLS")]
#[case("rediss://h?ssl=false", "TLS")]
#[case("redis://h?ssl=true", "TLS")]
#[case("redis://h?scheme=tls", "TLS")]
#[case("redis://h?secure=true", "TLS")]
#[case("redis://h?timeout=5;database=3", "query parameter")]
#[case("redis://h?family=0?db=3", "query parameter")]
#[case("redis://h?select=3", "query parameter")]
#[case("redis://h?serviceName=main", "query parameter")]
#[case("rediss://h?ssl_cert_reqs=none", "TLS")]
#[case("redis://h/#insecure", "fragment")]
#[case("redis://h#2", "fragment")]
#[case("rediss://h#2", "fragment")]
#[case("unix://:s3cret@localhost/socket", "credentials")]
fn url_setting_that_cannot_be_honored_is_rejected(#[case] url: &str, #[case] message: &str) {
    let builder = Client::builder;
    for builder in [
        at(url),
        builder().redlock([url]),
        builder().cluster([url]),
        builder().sentinel(url, ["h"]),
        builder().sentinel("main", [url]),
    ] {
        assert_contains(assert_invalid(builder), message);
    }
    assert_fails(ConnectionManager::open(url), ErrorKind::InvalidOptions);
}

#[rstest]
#[case(Client::builder().cluster(["redis://h?db=2"]), "selects a database")]
#[case(Client::builder().cluster(["rediss://a", "redis://b"]), "mix")]
#[case(Client::builder().sentinel("main", ["redis://h?db=2"]), "selects a database")]
#[case(Client::builder().sentinel("main", ["redis://h/2"]), "selects a database")]
fn setting_that_a_topology_would_ignore_is_rejected(
    #[case] builder: ClientBuilder,
    #[case] message: &str,
) {
    assert_contains(assert_invalid(builder), message);
}

#[test]
fn user_without_a_password_is_not_replaced_by_the_default_user() -> TestResult {
    let server = Server::start()?;
    server.query::<()>("ACL SETUSER open on nopass ~open +@all");
    server.query::<()>("ACL SETUSER closed on >s3cret ~* +@all");
    let client = |user| Client::open(with_credentials(&server.url(), user));
    assert_fails(client("closed")?.ping(), ErrorKind::AccessDenied);
    assert_fails(probe(&client("open")?, "job"), ErrorKind::AccessDenied);
    client("open")?.ping()?;
    Ok(probe(&client("default")?, "job")?)
}

#[test]
fn missing_database_fails_fast() {
    let server = Server::start().unwrap();
    assert_fails_fast(at(&(server.url() + "9999")), ErrorKind::InvalidOptions);
}

#[test]
fn unix_socket_is_supported() -> TestResult {
    let server = Server::start()?;
    let socket = server.unix_socket().unwrap().display().to_string();
    let builder = at(&format!("redis+unix://{socket}?db=2"));
    renew_and_hand_off(builder.clone())?;
    server.kill()?;
    let error = assert_fails(probe(&builder.build()?, "job"), ErrorKind::Unavailable);
    assert_contains(error, &socket);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn custom_pool_is_used() -> TestResult {
    let server = Server::start()?;
    let pool = r2d2::Pool::builder().max_size(2).min_idle(Some(0));
    // The client must apply its own timeouts instead of this one.
    let pool = pool.connection_timeout(secs(3600));
    let pool = pool.build(ConnectionManager::open(server.url())?)?;
    let client = Client::builder().pool(pool.clone()).build()?;
    let cycle = |i| client.mutex(format!("job:{}", i % 5)).lock()?.unlock();
    try_each(0..8, |i| Ok((i..i + 20).try_for_each(cycle)?))?;
    let _exhausted = [pool.get()?, pool.get()?];
    let result = client.mutex("job").try_lock_for(ms(200));
    assert_fails(result, ErrorKind::Unavailable);
    let builder = Client::builder().pool(pool.clone());
    let result = join_thread(thread::spawn(|| builder.build()));
    assert_fails(result, ErrorKind::Unavailable);
    Ok(())
}

#[test]
fn default_and_custom_pools_reconnect_after_a_restart() -> TestResult {
    let server = Server::start()?;
    let manager = ConnectionManager::open(server.url())?;
    let builder = Client::builder().pool(r2d2::Pool::builder().max_size(1).build(manager)?);
    let (default, custom) = (server.client(), builder.clone().build()?);
    for _ in 0..2 {
        server.restart()?;
        default.ping()?;
        custom.mutex("job").lock()?.unlock()?;
    }
    server.kill()?;
    assert_fails(default.ping(), ErrorKind::Unavailable);
    assert_fails(builder.build()?.ping(), ErrorKind::Unavailable);
    Ok(())
}

#[test]
fn holder_keeps_its_label_but_no_control_characters() -> TestResult {
    let server = Server::start()?;
    for label in ["a@b/c,d;e: f", "{x}%d \\n \"q\" 'q'", "日本 🦀"] {
        let labeled = at(&server.url()).label(label).build()?.mutex("job");
        let thread = thread::Builder::new().name("two\nlines\u{7f} and;all".into());
        let _guard = join_thread(thread.spawn(move || labeled.lock().unwrap().into_sendable())?);
        let mutex = server.client().mutex("job");
        let holder = mutex.inspect()?.holders[0].to_string();
        let suffix = format!("/{}/two lines  and;all", std::process::id());
        assert!(holder.starts_with(&format!("{label}@")), "{holder:?}");
        assert!(holder.ends_with(&suffix), "{holder:?}");
        mutex.force_unlock()?;
        let Predecessor::Abandoned {
            holder: previous, ..
        } = mutex.lock()?.predecessor().clone()
        else {
            panic!("the lock was not abandoned");
        };
        let (process, _thread) = holder.rsplit_once('/').unwrap();
        assert_eq!(previous.to_string(), process);
    }
    Ok(())
}
