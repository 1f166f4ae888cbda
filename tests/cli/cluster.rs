//! Monitoring a cluster.

use crate::prelude::*;

#[rstest]
#[ignore = "long level"]
fn monitoring_does_not_report_one_shard_as_the_whole(mut cli: Cli) -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder());
    let [healthy, failed] = [0, 1].map(|shard| client.job(cluster.name_on("job", shard)));
    healthy.begin(TIMEOUT)?.unwrap().complete()?;
    failed.begin(TIMEOUT)?.unwrap().fail("disk full")?;

    let url = cluster.nodes[0].proxy.url();
    cli.run(&format!("status --cluster {url}")).code(2);
    cli.set("LEASEHOLD_URL", url);
    let advice = "connect with --cluster";
    cli.run("status").code(3).stdout(contains(advice));
    cli.run("doctor").code(1).stdout(contains(advice));
    cli.fails("list", 64, advice);
    // The quarantine's key is in another slot than the lock.
    let run = format!("run -n --restart-quarantine {} -- true", healthy.name());
    cli.fails(&run, 64, advice);
    Ok(())
}

#[rstest]
fn monitoring_names_a_slot_migration(cli: Cli) -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let name = cluster.name_on("job", 0);
    let client = client_with_long_timeouts(cluster.builder());
    client.job(&name).begin(TIMEOUT)?.unwrap().complete()?;
    // `list` skips a finished job, but has to inspect a mutex.
    client.mutex(&name).lock()?.unlock()?;
    cluster.begin_migration(cluster.slot(&name), 0, 1);

    let flag = format!("--cluster {}", cluster.nodes[0].proxy.url());
    let (cause, advice) = ("being migrated", "redis-cli --cluster fix");
    assert_contains_all(&cli.fails(&format!("list {flag}"), 69, cause), &[advice]);
    for (command, code) in [("status", 3), ("doctor", 1)] {
        let output = cli.run(&format!("{command} {flag}")).code(code);
        output.stdout(contains(cause)).stdout(contains(advice));
    }
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start(), "", "LEASEHOLD_URL")]
#[case::cluster(Cluster::start(), "+cluster +asking", "LEASEHOLD_CLUSTER")]
#[ignore = "long level"]
fn namespace_is_a_literal_prefix_that_the_documented_acl_covers(
    mut cli: Cli,
    #[case] servers: impl Topology,
    #[case] permissions: &str,
    #[case] variable: &'static str,
) {
    let mut guide = include_str!("../../src/guide/servers.md").lines();
    let acl = guide.find(|line| line.starts_with("ACL SETUSER")).unwrap();
    let acl = portable_acl(acl).replace("billing", "app:prod");
    servers.node().query::<()>(&format!("{acl} {permissions}"));
    cli.set("LEASEHOLD_URL", "");
    cli.set(
        variable,
        servers.proxy().url().replace("://", "://locks:PASSWORD@"),
    );
    cli.set("LEASEHOLD_NAMESPACE", "app:prod");

    cli.ok("once report -- true");
    assert_eq!(cli.json("status '*'")[0]["name"], "report");
    let _holder = cli.hold("run");
    assert!(servers.node().exists("app:prod:job"));
    assert_eq!(cli.json("list")[0]["name"], "job");
    cli.fails("run --namespace app:test job -- true", 69, "~{app:test:*");

    cli.set("LEASEHOLD_NAMESPACE", "app:prod # all hosts");
    cli.fails("run job -- true", 64, "LEASEHOLD_NAMESPACE");
}
