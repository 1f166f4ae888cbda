//! twemproxy hangs up on a command that it does not know, and routes a script by its first key.

mod open_transaction;

use std::process::{self, Command, Stdio};

use leasehold::testing::Port;
use test_support::prelude::*;

use crate::deployment::helpers::try_each;

struct Twemproxy {
    process: process::Child,
    url: String,
    _ports: [Port; 2],
}

impl Twemproxy {
    /// Returns `None` if the program is missing. `settings` are further lines of its configuration.
    fn start(shards: &[Server], settings: &str) -> TestResult<Option<Self>> {
        let [port, statistics] = [Port::reserve()?, Port::reserve()?];
        let address = format!("127.0.0.1:{}", port.number());
        let mut config =
            format!("locks:\n  listen: {address}\n  redis: true\n{settings}  servers:\n");
        for (index, shard) in shards.iter().enumerate() {
            config += &format!("    - 127.0.0.1:{}:1 shard{index}\n", shard.port());
        }
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("nutcracker.yml");
        std::fs::write(&path, config)?;
        let mut command = Command::new("nutcracker");
        command.arg("-c").arg(&path).stderr(Stdio::null());
        // Debian's build fails without its log directory.
        command.args(["-o", "/dev/null"]);
        command.args(["-a", "127.0.0.1", "-s", &statistics.number().to_string()]);
        let Ok(process) = command.spawn() else {
            skip("requires nutcracker");
            return Ok(None);
        };
        let proxy = Self {
            process,
            url: format!("redis://{address}"),
            _ports: [port, statistics],
        };
        eventually("the proxy listens", || Client::connect(&proxy.url).is_ok());
        Ok(Some(proxy))
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
#[ignore = "long level"]
fn locks_and_jobs_work() -> TestResult {
    let shards = [Server::start()?];
    let Some(proxy) = Twemproxy::start(&shards, "")? else {
        return Ok(());
    };
    Client::open(&proxy.url)?
        .mutex("job")
        .try_lock()?
        .unlock()?;
    let client = Client::open(&proxy.url)?;
    try_each(0..20, |_| {
        Ok(client.fair_mutex("job").try_lock_for(TIMEOUT)?.unlock()?)
    })?;
    assert!(
        client
            .job("task")
            .run(|_| Ok::<_, leasehold::Error>(()))?
            .is_some()
    );
    Ok(())
}

#[rstest::rstest]
#[ignore = "long level"]
fn shared_value_is_right_or_names_hash_tags(#[values(true, false)] has_tags: bool) -> TestResult {
    let shards = [Server::start()?, Server::start()?];
    let settings = if has_tags { "  hash_tag: \"{}\"\n" } else { "" };
    let Some(proxy) = Twemproxy::start(&shards, settings)? else {
        return Ok(());
    };
    let client = client_with_long_timeouts(Client::builder().url(&proxy.url));
    // twemproxy would hang up on `CLIENT SETINFO`.
    let settings = redis::RedisConnectionInfo::default().set_skip_set_lib_name();
    let info = proxy.url.parse::<redis::ConnectionInfo>()?;
    let mut operator = redis::Client::open(info.set_redis_settings(settings))?.get_connection()?;
    let mut refusals = 0;
    for number in 0..20 {
        let name = format!("{number}:stock");
        query::<()>(&mut operator, &format!("SET {name} 10"));
        let value = client.shared_value::<i32>(&name);
        let mut seen = None;
        match value.update(|stock| seen = Some(std::mem::replace(stock, 9))) {
            Ok(()) => assert_eq!((seen, value.get()?), (Some(10), 9)),
            Err(error) => {
                assert!(error.hint().unwrap().contains("hash tags"), "{error}");
                assert!(value.set(&5).is_err());
                assert_eq!((seen, value.get()?), (None, 10));
                refusals += 1;
            }
        }
    }
    assert_eq!(refusals == 0, has_tags);
    Ok(())
}

#[rstest::rstest]
#[ignore = "long level"]
fn set_is_stored_whole_or_unsupported(#[values(true, false)] has_tags: bool) -> TestResult {
    let shards = [Server::start()?, Server::start()?];
    let settings = if has_tags { "  hash_tag: \"{}\"\n" } else { "" };
    let Some(proxy) = Twemproxy::start(&shards, settings)? else {
        return Ok(());
    };
    let client = client_with_long_timeouts(Client::builder().url(&proxy.url));
    let mut refusals = 0;
    for number in 0..60 {
        let named = |name| client.shared_value::<u32>(format!("{number}:{{bank}}:{name}"));
        let set = (named("alice"), named("bob"));
        let result = leasehold::SharedValues::update(&set, |values| *values = (1, 1));
        let stored = u32::from(result.is_ok());
        assert_eq!((set.0.get()?, set.1.get()?), (stored, stored));
        if let Err(error) = result {
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            refusals += 1;
        }
    }
    assert_eq!(refusals == 0, has_tags);
    Ok(())
}

/// The second call begins too late to be given the first one's value, and the proxy would hang up
/// on a fenced read.
#[rstest::rstest]
#[ignore = "long level"]
fn waiting_update_needs_no_transaction(#[values(0, 1)] step: u32) -> TestResult {
    let shards = [Server::start()?];
    let Some(proxy) = Twemproxy::start(&shards, "")? else {
        return Ok(());
    };
    let builder = Client::builder().url(&proxy.url).local_handoff(secs(600));
    let client = client_with_long_timeouts(builder);
    // With an expiry to keep, not even a store makes the value more recent.
    shards[0].query::<()>("SET stock 10 EX 3600");
    let value = client.shared_value::<u32>("stock");
    let next = value.clone();
    let second = value.update(|stock| {
        *stock -= step;
        let second = thread::spawn(move || next.update(|stock| *stock -= 1));
        eventually("it queues", || leasehold::testing::queued(&client) == 1);
        second
    })?;
    join_thread(second)?;
    assert_eq!(value.get()?, 9 - step);
    Ok(())
}
