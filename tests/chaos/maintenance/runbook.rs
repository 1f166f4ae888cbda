//! Runs the guide's script for a rolling upgrade, as it is printed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, iter, mem};

use crossbeam_channel::{RecvTimeoutError, unbounded};
use test_support::prelude::*;

use super::servers::{Machine, Servers, Topology};

const GUIDE: &str = include_str!("../../../src/guide/runbooks.md");
const SENTINEL_DOWNTIME: Duration = secs(3);
/// The reader supplies this function. Ours asks the test to do the work.
const UPGRADE: &str = r#"upgrade() { echo "upgrade $1"; read -r _; }"#;
/// A provider has its own way to fail over.
const PROVIDER: &str = "fail_over() { echo switch; read -r _; }";

/// Returns the code block of the guide that contains `text`.
fn block_with(text: &str) -> &'static str {
    let mut blocks = GUIDE.split("```sh\n").skip(1);
    let block = blocks.find_map(|rest| {
        let (block, _) = rest.split_once("```")?;
        block.contains(text).then_some(block)
    });
    block.unwrap_or_else(|| panic!("the guide has no code with {text}"))
}

pub(super) fn fail_over(servers: &Servers) {
    let script = r#"for replica in $REPLICAS; do wait_for_sync "$replica"; done; fail_over"#;
    run(servers, script, Duration::ZERO);
}

/// Each server of the shard takes `downtime` to restart.
pub(super) fn upgrade(servers: &Servers, downtime: Duration) {
    run(servers, block_with("upgrade \"$PRIMARY\""), downtime);
    if servers.topology == Topology::Sentinel {
        for sentinel in &servers.voters {
            sentinel.restart(SENTINEL_DOWNTIME);
            let command = format!("SENTINEL CKQUORUM {SERVICE_NAME}");
            eventually_within(STOCK_TIMEOUT, "the sentinels have a quorum", || {
                try_query::<()>(&mut sentinel.server.connection(), &command).is_ok()
            });
        }
    }
}

/// Returns a command that runs `script`, which may call the guide's `wait_for_sync`.
fn shell(primary: &Server, script: &str) -> Command {
    // `redis-cli` is installed with the server.
    let info: redis::InfoDict = primary.query("INFO");
    let program: String = info.get("executable").unwrap();
    let inherited = env::var_os("PATH").unwrap();
    let beside_server = Path::new(&program).parent().unwrap().to_owned();
    let path = iter::once(beside_server).chain(env::split_paths(&inherited));
    let mut command = Command::new("sh");
    command
        .arg("-euc")
        .arg(
            [
                "command -v redis-cli",
                block_with("wait_for_sync() {"),
                script,
            ]
            .join("\n"),
        )
        .env("PATH", env::join_paths(path).unwrap())
        .env("PRIMARY", primary.url());
    command
}

/// Runs `script`, which fails over once.
fn run(servers: &Servers, script: &str, downtime: Duration) {
    servers.wait_until_replaceable();
    let fail_over = match servers.topology {
        Topology::Sentinel => block_with("SENTINEL FAILOVER"),
        Topology::Cluster => block_with("CLUSTER FAILOVER"),
        Topology::OneAddress(_) => PROVIDER,
    };
    let url = |machine: &Machine| machine.server.url();
    let replicas: Vec<_> = servers.replicas().into_iter().map(url).collect();
    let mut shell = shell(
        &servers.primary().server,
        &[UPGRADE, fail_over, script].join("\n"),
    )
    .env("REPLICAS", replicas.join(" "))
    .env("SUCCESSOR", &replicas[0])
    .envs(servers.voters.first().map(|it| ("SENTINEL", url(it))))
    .stdin(Stdio::piped())
    .stdout(Stdio::piped())
    .spawn()
    .map(Shell)
    .unwrap();

    let (sender, lines) = unbounded();
    let output = BufReader::new(shell.0.stdout.take().unwrap()).lines();
    thread::spawn(move || {
        output
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    loop {
        let line = match lines.recv_timeout(STOCK_TIMEOUT) {
            Ok(line) => line,
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => panic!("the script is stuck"),
        };
        if let Some(url) = line.strip_prefix("upgrade ") {
            servers.at(url).restart(downtime);
        } else if line == "switch" {
            servers.switch_address();
        } else {
            continue;
        }
        writeln!(shell.0.stdin.as_ref().unwrap()).unwrap();
    }
    let status = shell.0.wait().unwrap();
    assert!(status.success(), "the script failed; is redis-cli missing?");
    servers.find_new_primary();
}

/// Kills the script if the test fails, because its loops would never end.
struct Shell(std::process::Child);

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A replica that has just loaded a snapshot is in the same state, for up to a second.
#[test]
#[ignore = "long level"]
fn replica_with_a_link_is_not_in_sync_until_it_has_the_latest_write() {
    let primary = Server::start_with(["--repl-diskless-sync-delay", "0"]).unwrap();
    let link = Forwarder::with_lag(&primary, Duration::ZERO);
    let replica = Server::start().unwrap();
    replica.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", link.port()));
    // The two have changed roles since the variables were set.
    let script = format!("REPLICAS={}; wait_for_sync $PRIMARY", primary.url());
    let wait_for_sync = || assert!(shell(&replica, &script).status().unwrap().success());
    wait_for_sync();

    link.set_lag(secs(2));
    primary.query::<()>("SET latest 1");
    wait_for_sync();
    assert!(exists(&mut replica.connection(), "latest"));
}

/// A client pauses for each of the two restarts, and for longer in the failover. The old primary has
/// connected to the new one when it stops, so the end of that link could be a promotion too.
#[test]
#[ignore = "needs a quiet machine"]
fn serial_quiet_upgrade_pauses_for_a_quick_restart_only_while_that_lasts() -> TestResult {
    let servers = Servers::start(Topology::Sentinel, 1);
    let downtime = secs(2);
    let mutex = builder_from_spec(&servers.spec()).build()?.mutex("job");
    mutex.lock()?.unlock()?;
    let mut pauses = Vec::new();
    thread::scope(|scope| -> TestResult {
        let upgrade = scope.spawn(|| upgrade(&servers, downtime));
        // One pause may begin in an unlock, and continue in the next lock.
        let mut pause = Duration::ZERO;
        while !upgrade.is_finished() || !pause.is_zero() {
            let (elapsed, result) = timed(|| mutex.lock()?.unlock());
            result?;
            if elapsed > ms(100) {
                pause += elapsed;
            } else if !pause.is_zero() {
                pauses.push(mem::take(&mut pause));
            }
            thread::sleep(ms(5));
        }
        Ok(())
    })?;
    println!("pauses {pauses:?}");
    pauses.sort_unstable();
    let failover = pauses.pop().expect("the client pauses");
    assert!(failover <= secs(6));
    assert!(pauses.iter().all(|&pause| pause <= downtime + ms(250)));
    assert!(pauses.iter().sum::<Duration>() <= 2 * downtime + secs(1));
    Ok(())
}
