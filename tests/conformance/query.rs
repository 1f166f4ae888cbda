//! `Client::query` is a transaction without a fence. `replicas::table` has its rules for failovers.

use leasehold::redis::{Script, pipe};

use crate::conformance::fixture::*;

fn increment() -> Script {
    Script::new("return redis.call('INCR', KEYS[1])")
}

fn run_script(client: &Client, key: &[u8]) -> Result<u32> {
    let script = increment();
    let mut pipeline = pipe();
    pipeline.load_script(&script).ignore();
    let (count,) = client.query(pipeline.invoke_script(&script.key(key)))?;
    Ok(count)
}

fn count(server: &ProxiedServer) -> u32 {
    server.query::<Option<u32>>("GET count").unwrap_or(0)
}

/// Returns a client that has already learned what it needs to know about the server.
fn start() -> (ProxiedServer, Client) {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(server.builder());
    run_script(&client, b"warm").unwrap();
    (server, client)
}

/// A write also checks an idle socket and the replicas once a second, so this takes the best try.
fn round_trips(server: &ProxiedServer, call: impl Fn()) -> usize {
    let tries = (0..20).map(|_| {
        server.proxy.reset_counts();
        call();
        server.proxy.round_trips()
    });
    tries.min().unwrap()
}

#[test]
fn lookup_or_script_takes_one_round_trip_and_several_writes_take_two() {
    let (server, client) = start();
    let lookup = || {
        let replies: (u32, Option<u32>) = client.query(pipe().get("warm").get("none")).unwrap();
        assert_eq!(replies, (1, None));
    };
    assert_eq!(round_trips(&server, lookup), 1);
    let script = || _ = run_script(&client, b"count").unwrap();
    assert_eq!(round_trips(&server, script), 1);
    let writes = || client.query(pipe().incr("count", 1).del("a")).unwrap();
    assert_eq!(round_trips(&server, writes), 2);
    assert_eq!(count(&server), 40);
}

#[test]
fn commands_that_a_transaction_rejects_are_not_sent() {
    let (server, client) = start();
    server.proxy.reset_counts();
    let names = "exec Discard MULTI WATCH SELECT RESET AUTH HELLO CLIENT SUBSCRIBE FLUSHALL QUIT";
    for command in names.split(' ').map(redis::cmd).chain([redis::Cmd::new()]) {
        let result = client.query::<()>(pipe().add_command(command));
        assert_err(result, InvalidOptions);
    }
    assert_eq!(server.proxy.round_trips(), 0);
}

#[test]
fn denied_multi_never_lets_a_write_pass_for_unapplied() {
    let (server, client) = start();
    server.query::<()>("ACL SETUSER default -multi");
    let error = client.query::<()>(pipe().incr("count", 1).incr("count", 1));
    assert!(!assert_err(error, Unsupported).is_indeterminate());
    assert_eq!(count(&server), 0);

    let error = client.query::<()>(pipe().incr("count", 1)).unwrap_err();
    assert_eq!(count(&server), u32::from(error.is_indeterminate()));
}

#[test]
fn closed_socket_does_not_make_a_write_indeterminate() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    assert_eq!(run_script(&client, b"count")?, 1);
    server.restart()?;
    assert_eq!(run_script(&client, b"count")?, 1);
    Ok(())
}

#[test]
fn failed_script_must_not_start_over() {
    let (_server, client) = start();
    let () = client.query(pipe().set("count", "text")).unwrap();
    let error = run_script(&client, b"count").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Command);
    assert!(error.is_indeterminate() && !error.may_start_over());
}

#[test]
fn script_that_meets_a_demoted_primary_may_start_over() -> TestResult {
    let server = ProxiedServer::start();
    // Such a client asks no question that would reveal the new role first.
    let client = client_with_long_timeouts(server.builder().min_replicas(0));
    run_script(&client, b"warm")?;
    let nowhere = ProxiedServer::start();
    nowhere.proxy.refuse(true);
    server.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", nowhere.proxy.port()));
    let error = assert_err(run_script(&client, b"count"), Indeterminate);
    assert!(error.may_start_over());
    server.query::<()>("REPLICAOF NO ONE");
    assert_eq!(run_script(&client, b"count")?, 1);
    Ok(())
}

type Lookup = fn(&Client) -> leasehold::Result<u32>;

fn get(client: &Client) -> leasehold::Result<u32> {
    let (count,) = client.query(pipe().get("warm"))?;
    Ok(count)
}

fn get_a_value(client: &Client) -> leasehold::Result<u32> {
    client.shared_value("warm").get()
}

fn count_bits(client: &Client) -> leasehold::Result<u32> {
    let (bits,): (u32,) = client.query(pipe().bitcount("warm"))?;
    Ok(bits / b'1'.count_ones())
}

/// Demotes `server`, and asserts that `lookup` waits until it is a primary again.
fn assert_waits_out_a_demotion(
    server: &ProxiedServer,
    client: Client,
    lookup: Lookup,
) -> TestResult {
    let nowhere = ProxiedServer::start();
    nowhere.proxy.refuse(true);
    server.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", nowhere.proxy.port()));
    server.proxy.reset_counts();
    let lookup = thread::spawn(move || lookup(&client));
    eventually("the lookup is repeated twice", || {
        lookup.is_finished() || server.proxy.count(|it| it.name() == "HELLO") > 2
    });
    assert!(!lookup.is_finished(), "{:?}", lookup.join());
    server.query::<()>("REPLICAOF NO ONE");
    assert_eq!(join_thread(lookup)?, 1);
    Ok(())
}

#[rstest]
fn lookup_does_not_believe_a_demoted_primary(
    #[values(get, get_a_value, count_bits)] lookup: Lookup,
) -> TestResult {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(server.builder().min_replicas(0));
    run_script(&client, b"warm")?;
    assert_waits_out_a_demotion(&server, client, lookup)
}

/// A proxy that has no server accepts connections, and closes them.
#[rstest]
fn outage_does_not_turn_off_the_question_for_the_role(
    #[values(get, get_a_value)] lookup: Lookup,
) -> TestResult {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(server.builder().min_replicas(0));
    run_script(&client, b"warm")?;
    let hangup = Action::DisconnectBeforeRequest;
    let outage = server.proxy.rule(|_: &Request| true, hangup, Times::N(3));
    assert_eq!(lookup(&client)?, 1);
    assert_eq!(outage.hits(), 3);
    assert_waits_out_a_demotion(&server, client, lookup)
}

#[rstest]
fn lookup_works_behind_a_proxy_that_hangs_up_on_the_question_for_the_role(
    #[values(get, get_a_value)] lookup: Lookup,
) -> TestResult {
    let (server, client) = start();
    let is_question = |request: &Request| request.name() == "HELLO";
    let hangup = server
        .proxy
        .always(is_question, Action::DisconnectBeforeRequest);
    assert_eq!(lookup(&client)?, 1);
    let hangups = hangup.hits();
    assert_eq!(lookup(&client)?, 1);
    assert_eq!(hangup.hits(), hangups);
    Ok(())
}

#[test]
fn keys_choose_the_shard_of_a_cluster() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder().namespace("shop"));
    let keys = [0, 1].map(|node| cluster.name_on("count", node));
    for (node, key) in cluster.nodes.iter().zip(&keys) {
        assert_eq!(run_script(&client, key.as_bytes())?, 1);
        assert_eq!(client.query::<(u32,)>(pipe().get(key))?, (1,));
        assert!(node.exists(key));
    }
    assert_eq!(run_script(&client, b"\xff}\xfe")?, 1);

    let both = client.query::<()>(pipe().del(&keys[0]).del(&keys[1]));
    assert_err(both, InvalidOptions);
    assert!(cluster.nodes[0].exists(&keys[0]));
    for keyless in [pipe().cmd("DBSIZE"), pipe().cmd("INFO").arg("keyspace")] {
        assert_err(client.query::<()>(keyless), InvalidOptions);
    }
    Ok(())
}

#[test]
fn full_server_answers_a_read_and_a_deletion() -> TestResult {
    let (server, client) = start();
    server.query::<()>("CONFIG SET maxmemory 1");
    assert_eq!(get(&client)?, 1);
    let ((_, keys),): ((u64, Vec<String>),) = client.query(pipe().cmd("SCAN").arg(0))?;
    assert_eq!(keys, ["warm"]);
    let refused = client.query_with::<()>(Wait::immediate(), pipe().incr("warm", 1));
    assert!(!assert_err(refused, ErrorKind::OutOfMemory).is_indeterminate());
    assert_eq!(client.query::<(u32,)>(pipe().del("warm"))?, (1,));
    Ok(())
}

#[test]
fn read_needs_no_other_permission_even_with_a_replica() -> TestResult {
    let primary = Server::start_with(["--repl-diskless-sync-delay", "0"])?;
    let _replica = Server::start_with(["--replicaof", "127.0.0.1", &primary.port().to_string()])?;
    wait_for_replicas(&primary, 1);
    primary.query::<()>("ACL SETUSER reader on >pw ~* +get +pfcount +srandmember +scan");
    let client = Client::open(format!("redis://reader:pw@127.0.0.1:{}", primary.port()))?;
    for (name, argument) in [
        ("GET", "a"),
        ("PFCOUNT", "a"),
        ("SRANDMEMBER", "a"),
        ("SCAN", "0"),
    ] {
        client.query::<()>(pipe().cmd(name).arg(argument))?;
    }
    Ok(())
}

#[test]
fn blocking_command_is_refused_with_the_form_that_works() {
    let (server, client) = start();
    server.proxy.reset_counts();
    for (command, advice) in [
        ("blpop jobs 5", "use LPOP"),
        ("BRPOP jobs 5", "use RPOP"),
        ("BRPOPLPUSH jobs taken 5", "use RPOPLPUSH"),
        ("BLMOVE jobs taken LEFT RIGHT 5", "use LMOVE"),
        ("BLMPOP 5 1 jobs LEFT", "use LMPOP"),
        ("BZPOPMIN jobs 5", "use ZPOPMIN"),
        ("BZPOPMAX jobs 5", "use ZPOPMAX"),
        ("BZMPOP 5 1 jobs MIN", "use ZMPOP"),
        ("XREAD COUNT 1 block 5 STREAMS jobs $", "without BLOCK"),
        (
            "XREADGROUP GROUP g c BLOCK 5 STREAMS jobs >",
            "without BLOCK",
        ),
    ] {
        let mut words = command.split(' ');
        let mut pipeline = pipe();
        pipeline
            .cmd(words.next().unwrap())
            .arg(words.collect::<Vec<_>>());
        let error = assert_err(client.query::<()>(&pipeline), InvalidOptions);
        assert!(error.message().contains(advice), "{error}");
    }
    assert_eq!(server.proxy.round_trips(), 0);
    let stream_called_block = ["STREAMS", "block", "0"];
    client
        .query::<()>(pipe().cmd("XREAD").arg(&stream_called_block))
        .unwrap();
}

#[test]
fn error_of_a_lone_script_says_what_may_have_happened() {
    let (_server, client) = start();
    let script = Script::new("return redis.error_reply('BUSY sold out')");
    let missing = client.query::<()>(pipe().invoke_script(&script.key("a")));
    let missing = assert_err(missing, ErrorKind::Command);
    assert!(!missing.is_indeterminate() && missing.hint().unwrap().contains("load_script"));

    let own = client.query::<()>(pipe().load_script(&script).invoke_script(&script.key("a")));
    let own = assert_err(own, ErrorKind::Command);
    assert!(own.is_indeterminate() && own.message().contains("BUSY sold out"));
    assert!(!own.message().contains("committed"), "{own}");

    let plain = client.query::<()>(pipe().lpush("warm", 1));
    assert!(!assert_err(plain, ErrorKind::Command).is_indeterminate());
}

#[rstest]
#[case::killed(Server::kill)]
#[ignore = "long level"]
#[case::frozen(Server::pause)]
fn timeout_ends_a_query_in_an_outage(
    #[case] fault: fn(&Server) -> Result<()>,
    #[values("GET", "INCR")] command: &str,
) -> TestResult {
    let server = Server::start()?;
    let client = Client::connect(server.url())?;
    run_script(&client, b"warm")?;
    fault(&server)?;
    let query = || client.query_with::<()>(ms(500), pipe().cmd(command).arg("count"));
    let (elapsed, result) = timed(query);
    assert!(!assert_err(result, Unavailable).is_indeterminate());
    assert_within(elapsed, secs(2), "the query");
    Ok(())
}

#[test]
fn max_wait_and_a_token_end_the_retries() -> TestResult {
    let server = Server::start()?;
    server.kill()?;
    let builder = || Client::builder().url(server.url());
    let limited = builder().max_wait(ms(100)).build()?;
    let (elapsed, result) = timed(|| get(&limited));
    assert_err(result, Unavailable);
    assert_within(elapsed, secs(2), "the query");

    let token = CancellationToken::new();
    token.cancel();
    let wait = Wait::default().cancelled_by(&token);
    let result = builder().build()?.query_with::<()>(wait, pipe().get("a"));
    assert_err(result, Cancelled);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn timeout_does_not_abandon_a_write_that_has_been_sent() -> TestResult {
    let (server, client) = start();
    server
        .proxy
        .once(named("EXEC"), Action::DelayReply(secs(4)));
    let (count,): (u32,) = client.query_with(secs(2), pipe().incr("count", 1))?;
    assert_eq!(count, 1);
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "long level"]
fn idle_client_frees_the_buffer_of_a_large_reply() {
    isolated(|| -> TestResult {
        let resident_mb = || -> usize {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let mut words = status.split_once("VmRSS:").unwrap().1.split_whitespace();
            words.next().unwrap().parse::<usize>().unwrap() >> 10
        };
        let server = Server::start()?;
        server.query::<()>("SETRANGE large 100000000 x");
        let client = client_with_long_timeouts(Client::builder().url(server.url()));
        let before = resident_mb();
        client.query::<()>(pipe().get("large"))?;
        assert!(resident_mb() < before + 50);
        Ok(())
    });
}

#[test]
fn redlock_is_unsupported() -> TestResult {
    let client = Client::builder().redlock(["redis://127.0.0.1:1"]).build()?;
    assert_err(client.query::<()>(pipe().get("a")), Unsupported);
    Ok(())
}
