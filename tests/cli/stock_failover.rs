//! With everybody's default settings, a job survives the death of the primary.

use crate::prelude::*;

const TTL: Duration = secs(60);

/// Runs a job that outlasts its first lease, and stops `primary` just before the first renewal.
fn assert_runs_once(cli: &Cli, servers: &str, primary: &Server, fault: Fault) {
    let script = "echo up; echo started >>runs; read line";
    let mut job = cli.start(&format!("once {servers}"), script);
    let began_at = Instant::now();
    let mut rival = cli.spawn(&format!("once {servers} job -c 'echo started >>runs'"));
    thread::sleep(TTL / 3 - secs(1));
    fault(primary).unwrap();
    thread::sleep((began_at + TTL + secs(5)).saturating_duration_since(Instant::now()));
    job.send("\n").finish().success();
    rival.finish().success();
    assert_eq!(
        std::fs::read_to_string(cli.path("runs")).unwrap(),
        "started\n"
    );
}

type Fault = fn(&Server) -> leasehold::Result<()>;

#[test]
#[ignore = "takes over a minute"]
fn serial_job_survives_a_stock_failover_in_the_worst_phase() {
    let faults: [Fault; 2] = [Server::kill, Server::pause];
    let cases = faults
        .into_iter()
        .flat_map(|fault| [(fault, false), (fault, true)]);
    for_each(cases, |(fault, is_cluster)| {
        let cli = cli();
        if is_cluster {
            let cluster = stock_cluster();
            let urls: Vec<_> = cluster.nodes.iter().map(|node| node.server.url()).collect();
            let primary = &cluster.nodes[cluster.primary_of("job")].server;
            assert_runs_once(
                &cli,
                &format!("--cluster {}", urls.join(",")),
                primary,
                fault,
            );
        } else {
            let servers = StockSentinels::start(1);
            let flag = format!(
                "--sentinel {SERVICE_NAME},{}",
                servers.addresses().join(",")
            );
            assert_runs_once(&cli, &flag, servers.primary(), fault);
        }
    });
}

/// Every new process has to wait for its own verdict on the replica, which outlasts this `--wait`.
#[test]
#[ignore = "long level"]
fn short_wait_does_not_skip_a_free_job_beside_a_frozen_replica() {
    let cli = cli();
    let fixture = SentinelFixture::start();
    let sentinels: Vec<_> = fixture.proxies.iter().map(|proxy| proxy.url()).collect();
    fixture.servers[1].pause().unwrap();
    let servers = format!("--sentinel {SERVICE_NAME},{}", sentinels.join(","));
    let mut job = cli.spawn(&format!(
        "once {servers} --wait 100ms -E 0 job -c 'echo ran'"
    ));
    job.finish().success().stdout("ran\n");
}
