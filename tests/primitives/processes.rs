//! Holders that are killed.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, Predecessor, Wait};
use test_support::prelude::*;

use crate::every_lock::LOCKS;

const URL: &str = "LEASEHOLD_TEST_URL";
const LOCK: &str = "LEASEHOLD_TEST_LOCK";

/// The process that the next test kills.
#[test]
fn hold_a_lock_until_killed() {
    let (Ok(url), Ok(wanted)) = (env::var(URL), env::var(LOCK)) else {
        return; // Started with the other tests.
    };
    let ttl = Duration::from_secs(2);
    let client = Client::builder().url(&url).ttl(ttl).build().unwrap();
    let (_, lock) = LOCKS.into_iter().find(|(name, _)| *name == wanted).unwrap();
    let _guard = lock(&client, Wait::forever()).unwrap();
    println!("locked");
    thread::sleep(secs(60));
}

fn start_holder(server: &Server, lock: &str) -> Child {
    let mut holder = Command::new(env::current_exe().unwrap())
        .args(["--exact", "processes::hold_a_lock_until_killed"])
        .arg("--nocapture")
        .env(URL, server.url())
        .env(LOCK, lock)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(holder.stdout.take().unwrap());
    let mut lines = output.lines().map_while(Result::ok);
    assert!(lines.any(|line| line.ends_with("locked")), "{lock}");
    holder
}

#[test]
fn a_killed_holder_loses_its_lock_and_the_next_one_is_told() {
    thread::scope(|scope| {
        for (name, lock) in LOCKS {
            scope.spawn(move || {
                let server = Server::start().unwrap();
                let mut holder = start_holder(&server, name);
                holder.kill().unwrap();
                holder.wait().unwrap();
                let guard = lock(&server.client(), Wait::for_duration(TIMEOUT)).unwrap();
                // Permits have no predecessor: several may be held at the same time.
                let abandoned = matches!(guard.predecessor(), Predecessor::Abandoned { .. });
                assert_eq!(abandoned, name != "Semaphore", "{name}");
            });
        }
    });
}
