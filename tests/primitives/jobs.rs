//! The common jobs, each with several processes, of which one is killed: do something once, one active worker, and a limited number of
//! starts in a period.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, Predecessor, Wait};
use test_support::prelude::*;

/// An ordinary wait survives an outage of 5 s.
const TTL: Duration = Duration::from_secs(3);

fn client() -> Client {
    let builder = Client::builder().url(&child_args()[0]).ttl(TTL);
    builder.build().unwrap()
}

fn play(server: &Server, role: impl Fn() + Copy, processes: usize) -> Vec<Child> {
    let play = |_| Child::builder(role).arg(server.url()).spawn();
    (0..processes).map(play).collect()
}

/// Waits until one of the processes says this, and returns its number.
fn first_to_say(children: &[Child], expected: &str) -> usize {
    loop {
        for (at, child) in children.iter().enumerate() {
            if let Some(line) = child.try_recv_line(Duration::from_millis(5)) {
                assert_eq!(line, expected);
                return at;
            }
        }
    }
}

const PROCESSES: usize = 20;

/// Begins the job when its parent says so, and completes it when it hears another line.
#[test]
#[ignore = "child process entry point"]
fn begin() {
    exit_with_parent();
    let once = client().once("report");
    send_line("ready");
    recv_line();
    let Some(run) = once.begin().unwrap() else {
        return send_line("none");
    };
    let is_after_crash = matches!(run.predecessor(), Predecessor::Abandoned { .. });
    send_line(format!("runs {is_after_crash}"));
    recv_line();
    run.complete().unwrap();
    send_line("none");
}

#[test]
fn one_of_twenty_processes_does_the_job_and_another_one_after_its_death() {
    let server = Server::start().unwrap();
    let mut children = play(&server, begin, PROCESSES);
    for child in &children {
        child.wait_for("ready", secs(30));
    }
    for child in &mut children {
        child.send_line("begin");
    }
    let first = first_to_say(&children, "runs false");
    children.remove(first).kill();
    let second = first_to_say(&children, "runs true");
    children[second].send_line("complete");
    for child in &children {
        assert_eq!(child.recv_line(TIMEOUT), "none");
    }
}

/// Works while it is the leader, and stands by otherwise.
#[test]
#[ignore = "child process entry point"]
fn lead() {
    exit_with_parent();
    let mutex = client().mutex("leader");
    loop {
        let wait = Wait::forever().through_outages();
        let leader = mutex.lock_with(wait).unwrap();
        send_line("leads");
        let _ = leader.lost().recv();
    }
}

#[test]
fn standby_takes_over_from_a_dead_leader_and_survives_an_outage() {
    let server = Server::start().unwrap();
    let mut processes = play(&server, lead, 3);
    let leader = first_to_say(&processes, "leads");
    processes.remove(leader).kill();
    first_to_say(&processes, "leads");
    server.kill().unwrap();
    thread::sleep(3 * TTL);
    server.restart().unwrap();
    first_to_say(&processes, "leads");
    for process in &mut processes {
        assert!(process.wait(Duration::ZERO).is_none(), "it goes on");
    }
}

const STARTS: u32 = 10;
const PERIOD: Duration = Duration::from_secs(1);

/// Begins as many jobs as it may. They take no time.
#[test]
#[ignore = "child process entry point"]
fn start() {
    exit_with_parent();
    let semaphore = client().semaphore("starts", STARTS);
    let semaphore = semaphore.with_hold_at_least(PERIOD);
    loop {
        let permit = semaphore.acquire().unwrap();
        // The time of the server in microseconds.
        send_line(permit.fencing_token().to_string());
    }
}

#[test]
fn no_more_jobs_start_in_a_period_than_there_are_permits() {
    let server = Server::start().unwrap();
    let mut processes = play(&server, start, 8);
    let mut times: Vec<u64> = Vec::new();
    while times.len() < 6 * STARTS as usize {
        if times.len() > 2 * STARTS as usize && processes.len() == 8 {
            processes.remove(0).kill();
        }
        for process in &processes {
            let line = process.try_recv_line(Duration::from_millis(1));
            times.extend(line.map(|line| line.parse::<u64>().unwrap()));
        }
    }
    times.sort_unstable();
    for pair in times.windows(STARTS as usize + 1) {
        let took = Duration::from_micros(pair[STARTS as usize] - pair[0]);
        assert!(took >= PERIOD, "{} starts in {took:?}", STARTS + 1);
    }
}
