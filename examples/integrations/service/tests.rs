//! Runs copies of the service against a real server.
#![cfg(unix)]

use std::io::{self, BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::process::{self, ChildStdout, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};
use test_support::prelude::*;

/// Dropping it kills the process.
struct Service {
    process: process::Child,
    output: Lines<BufReader<ChildStdout>>,
    address: String,
}

impl Service {
    fn start(url: &str) -> Self {
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", r#"ulimit -n 1024 && exec "$@""#, "sh"])
            .args([env!("CARGO_BIN_EXE_service"), "127.0.0.1:0"])
            .env_clear()
            .env("LEASEHOLD_URL", url);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut service = Self {
            output: BufReader::new(process.stdout.take().unwrap()).lines(),
            process,
            address: String::new(),
        };
        let greeting = service.output.next().unwrap().unwrap();
        service.address = greeting.replace("listening on ", "");
        service
    }

    /// Sends `SIGTERM`, and returns what the service has printed.
    fn stop(mut self) -> Vec<String> {
        self.signal(Signal::TERM);
        assert!(self.wait().success());
        self.output.by_ref().map(Result::unwrap).collect()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    fn wait(&mut self) -> ExitStatus {
        eventually("the service exits", || {
            self.process.try_wait().unwrap().is_some()
        });
        self.process.wait().unwrap()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the status and the body, or nothing if the service does not answer.
fn request(address: &str, line: &str) -> String {
    let exchange = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(3 * TIMEOUT))?;
        let request = format!("{line} HTTP/1.1\r\nHost: bank\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        io::read_to_string(stream)
    };
    let response = exchange().unwrap_or_default();
    match response.split_once("\r\n\r\n") {
        Some((head, body)) => format!("{} {}", head.split(' ').nth(1).unwrap(), body.trim()),
        None => String::new(),
    }
}

/// Repeats a request while the answer invites that, as a client of the service does.
fn settle(address: impl Fn() -> String, line: &str) -> String {
    let mut response = String::new();
    eventually_within(3 * TIMEOUT, "the request is settled", || {
        response = request(&address(), line);
        !response.is_empty() && !response.starts_with("503")
    });
    response
}

fn bank() -> ProxiedServer {
    let server = ProxiedServer::start();
    server.query::<()>("SET {bank}:balance:alice 1000");
    server
}

fn is_commit(request: &Request) -> bool {
    request.runs("value/store")
}

/// Matches every request from the first commit on.
fn from_the_commit() -> impl Matcher {
    let has_begun = AtomicBool::new(false);
    move |request: &Request| {
        has_begun.fetch_or(is_commit(request), Ordering::SeqCst) || is_commit(request)
    }
}

fn transfers(server: &ProxiedServer) -> usize {
    server.query::<Vec<String>>("KEYS {bank}:transfer:*").len()
}

#[test]
fn transfer_whose_reply_is_lost_is_applied_once() {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let call = |line| settle(|| service.address.clone(), line);
    let fault = server.proxy.once(is_commit, Action::DisconnectBeforeReply);

    assert_eq!(call("POST /transfers/1/alice/bob/600"), "200 done");
    assert_eq!(fault.hits(), 1);
    assert_eq!(call("POST /transfers/1/alice/bob/600"), "200 done");
    assert_eq!(
        call("POST /transfers/2/alice/bob/600"),
        "409 insufficient funds"
    );
    for line in [
        "POST /transfers/3/bob/bob/1",
        "POST /transfers/3/alice/bob/-1",
        "POST /transfers/3/alice/b%20b/1",
        "POST /transfers/3/alice/bob:lh/1",
        "POST /transfers//alice/bob/1",
        "GET /balances/alice,",
    ] {
        assert!(call(line).starts_with("400"), "{line}");
    }
    assert_eq!(call("GET /balances/bob,alice,carol"), "200 [600, 400, 0]");
    assert!(server.ttl("{bank}:transfer:1") > secs(6 * 86_400));
}

#[test]
fn id_stands_for_one_transfer_however_it_is_spelled() {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let call = |line| settle(|| service.address.clone(), line);
    assert_eq!(call("POST /transfers/o:3/alice/bob/1"), "200 done");
    assert_eq!(call("POST /transfers/o%3A3/alice/bob/1"), "200 done");
    for line in [
        "POST /transfers/o:3/alice/bob/2",
        "POST /transfers/o:3/bob/carol/1",
    ] {
        assert_eq!(call(line), "409 another transfer has this ID");
    }
    assert_eq!(call("GET /balances/alice,bob,carol"), "200 [999, 1, 0]");
}

#[test]
fn only_one_of_several_simultaneous_transfers_gets_an_id() {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    server.query::<()>("SET {bank}:balance:carol 1000");
    let call = |line| settle(|| service.address.clone(), line);
    let mut answers = thread::scope(|scope| {
        let lines = [
            "POST /transfers/1/alice/bob/1",
            "POST /transfers/1/carol/dave/1",
        ];
        let calls = lines.map(|line| scope.spawn(move || call(line)));
        calls.map(|call| call.join().unwrap())
    });
    answers.sort();
    assert_eq!(answers, ["200 done", "409 another transfer has this ID"]);
}

#[test]
fn shutdown_answers_a_request_that_waits_for_its_account() -> TestResult {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let address = service.address.clone();
    let alice = server.direct_client().shared_value("{bank}:balance:alice");
    let answer = alice.update(|_: &mut u64| {
        let asks = server.watch(|request: &Request| request.contains("balance:alice"));
        let call = thread::spawn(move || request(&address, "POST /transfers/1/alice/bob/1"));
        assert!(asks.wait_hit(TIMEOUT));
        service.stop();
        join_thread(call)
    })?;
    assert_eq!(answer, "503 shutting down");
    Ok(())
}

/// Sends 50 requests a second for `duration`, and returns the answers.
fn flood(address: &str, duration: Duration) -> Vec<String> {
    let start = Instant::now();
    let mut calls = Vec::new();
    while start.elapsed() < duration {
        let id = calls.len() as u32;
        let line = match id % 2 {
            0 => "GET /balances/alice".into(),
            _ => format!("POST /transfers/{id}/alice/bob/0"),
        };
        let address = address.to_owned();
        calls.push(thread::spawn(move || request(&address, &line)));
        thread::sleep((ms(20) * (id + 1)).saturating_sub(start.elapsed()));
    }
    calls.into_iter().map(|call| call.join().unwrap()).collect()
}

/// The server hangs for the first half of the outage, and refuses connections for the second.
#[test]
#[ignore = "takes over two minutes"]
fn serial_quiet_service_answers_throughout_a_long_outage() -> TestResult {
    let server = Server::start()?;
    let service = Service::start(&server.url());
    let call = |line| settle(|| service.address.clone(), line);
    assert_eq!(call("GET /ready"), "200 ready");
    server.pause()?;
    let mut answers = flood(&service.address, secs(60));
    server.kill()?;
    answers.extend(flood(&service.address, secs(60)));
    answers.retain(|answer| !answer.starts_with("503"));
    assert_eq!(answers, [""; 0]);

    server.restart()?;
    server.query::<()>("SET {bank}:balance:alice 1");
    assert_eq!(call("POST /transfers/after/alice/bob/1"), "200 done");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn service_outlasts_more_idle_connections_than_it_has_descriptors() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(limit.current.unwrap_or(0).max(4096));
    setrlimit(Resource::Nofile, limit).unwrap();
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let connect = |_| TcpStream::connect(&service.address).unwrap();
    let _idle: Vec<_> = (0..2000).map(connect).collect();
    let address = || service.address.clone();
    assert_eq!(settle(address, "POST /transfers/1/alice/bob/1"), "200 done");
}

#[test]
fn view_needs_no_lock() -> TestResult {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let view = || settle(|| service.address.clone(), "GET /balances/alice,bob");
    let alice = server.direct_client().shared_value("{bank}:balance:alice");

    assert_eq!(alice.update(|_: &mut u64| view())?, "200 [1000, 0]");
    server.query::<()>("SET {bank}:balance:bob corrupt");
    assert!(view().starts_with("500"));
    Ok(())
}

/// Sends `signal` to a copy that hangs while it holds the accounts, which the requests of another
/// copy are waiting for. Returns how the first copy has ended.
fn interrupt_a_holder(signal: Signal) -> ExitStatus {
    let server = bank();
    let mut stuck = Service::start(&server.proxy.url());
    let healthy = Service::start(&server.server.url());
    let hang = server.proxy.always(from_the_commit(), Action::DropRequest);
    let address = stuck.address.clone();
    thread::spawn(move || request(&address, "POST /transfers/stuck/alice/bob/1"));
    assert!(hang.wait_hit(TIMEOUT));

    let address = || healthy.address.clone();
    thread::scope(|scope| {
        stuck.signal(signal);
        for id in 0..8 {
            let line = format!("POST /transfers/{id}/alice/bob/1");
            scope.spawn(move || assert_eq!(settle(address, &line), "200 done"));
        }
        roughly_within(secs(5), || {
            eventually_within(3 * TIMEOUT, "transfers resume", || transfers(&server) > 0)
        });
    });
    assert_eq!(settle(address, "GET /balances/alice,bob"), "200 [992, 8]");
    stuck.wait()
}

#[test]
#[ignore = "long level"]
fn transfers_resume_soon_after_a_holder_is_killed() {
    assert_eq!(interrupt_a_holder(Signal::KILL).code(), None);
}

#[test]
#[ignore = "long level"]
fn holder_that_hangs_does_not_hold_up_a_shutdown() {
    assert_eq!(interrupt_a_holder(Signal::TERM).code(), Some(1));
}

#[test]
fn request_that_arrives_during_a_shutdown_may_be_repeated() {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let address = service.address.clone();
    // A holder that hangs keeps the process alive after the signal.
    let hang = server.proxy.always(from_the_commit(), Action::DropRequest);
    thread::spawn(move || request(&address, "POST /transfers/stuck/alice/bob/1"));
    assert!(hang.wait_hit(TIMEOUT));

    service.signal(Signal::TERM);
    eventually("the shutdown has begun", || {
        !request(&service.address, "GET /unknown").starts_with("400")
    });
    let response = request(&service.address, "POST /transfers/late/alice/bob/1");
    // On a slow machine, the process has reached its deadline by now.
    assert!(
        response == "503 shutting down" || response.is_empty(),
        "{response}"
    );
}

#[test]
fn service_is_not_ready_on_a_server_that_only_answers_pings() {
    let server = bank();
    let service = Service::start(&server.proxy.url());
    let is_ready = || request(&service.address, "GET /ready") == "200 ready";
    eventually("the service is ready", is_ready);
    server.query::<()>("CONFIG SET maxmemory 1");
    server.direct_client().ping().unwrap();
    assert!(!is_ready());
    server.query::<()>("CONFIG SET maxmemory 0");
    eventually("the service is ready again", is_ready);
}

#[test]
#[ignore = "long level"]
fn rolling_upgrade_keeps_the_money_and_hands_over_the_duties() {
    const TRANSFERS: usize = 60;
    let server = bank();
    let url = server.server.url();
    let client = server.direct_client();
    let mut services = vec![Service::start(&url), Service::start(&url)];
    let current = std::sync::Mutex::new(services[0].address.clone());
    let address = || current.lock().unwrap().clone();
    let leader = || client.mutex("leader").inspect().unwrap().holders.pop();
    let mut output = Vec::new();
    thread::scope(|scope| {
        for (index, accounts) in ["alice/bob", "alice/carol"].into_iter().enumerate() {
            scope.spawn(move || {
                for id in 0..TRANSFERS {
                    let line = format!("POST /transfers/{index}-{id}/{accounts}/5");
                    assert_eq!(settle(address, &line), "200 done");
                }
            });
        }
        for round in 1..=2 {
            eventually_within(3 * TIMEOUT, "transfers are under way", || {
                transfers(&server) >= round * 10
            });
            output.extend(services.remove(0).stop());
            services.push(Service::start(&url));
            *current.lock().unwrap() = services[0].address.clone();
        }
    });
    assert_eq!(
        settle(address, "GET /balances/alice,bob,carol"),
        "200 [400, 300, 300]"
    );

    // `eventually` gives up before the lease of a leader that has not handed over would expire.
    eventually("a new copy is the leader", || {
        let label = leader().and_then(|leader| leader.label);
        services
            .iter()
            .any(|service| Some(&service.address) == label.as_ref())
    });
    let report = client.job("report");
    eventually("the report has run", || {
        !report.history().unwrap().is_empty()
    });
    output.extend(services.into_iter().flat_map(Service::stop));
    assert!(leader().is_none());
    // There are two occurrences if the test runs at 03:00 UTC.
    let mut nights: Vec<_> = report
        .history()
        .unwrap()
        .iter()
        .map(|run| run.occurrence)
        .collect();
    nights.dedup();
    let reports = output.iter().filter(|line| *line == "building the report");
    assert_eq!(reports.count(), nights.len());
}
