//! This version works with the permissions that the old guide printed.

use std::fs;

use leasehold::Result;
use test_support::prelude::*;

use crate::fixture::Version::Old;
use crate::fixture::*;
use crate::locks::{hand_off, share_a_batch};
use crate::peer::{self, HOUR};

fn old_guide() -> String {
    fs::read_to_string(old_path("src/guide/servers.md")).unwrap()
}

/// Creates the guide's user with the minimum, and with the additional permissions of `features`.
fn create_user(server: &Server, features: &[&str]) {
    let guide = old_guide();
    let minimum = guide.lines().find(|line| line.starts_with("ACL SETUSER"));
    server.query::<()>(&portable_acl(minimum.unwrap()));
    for feature in features {
        let row = guide.split_once(&format!("\n| {feature} | `")).unwrap().1;
        let rules = row.split('`').next().unwrap().replace("\\|", "|");
        server.query::<()>(&format!("ACL SETUSER locks {rules}"));
    }
}

fn as_user(spec: &str) -> String {
    spec.replace("://", "://locks:PASSWORD@")
}

/// Uses every kind of lock together with the old version, and then the operations on it.
fn use_locks(deployment: &Deployment) -> Result<()> {
    let [mut old, mut new] = deployment.peers(Old);
    for kind in deployment.kinds {
        hand_off(&mut old, &mut new, kind);
        hand_off(&mut new, &mut old, kind);
    }

    let client = peer::connect(&deployment.spec);
    let set = client.multi_mutex(["lock", "other"]);
    old.run("lock set");
    assert!(set.lock_any_with(ms(200)).unwrap_err().is_busy());
    old.run("unlock");
    set.lock_any()?.unlock()?;

    let has_permits = deployment.kinds.contains(&"permits");
    let types = if has_permits {
        &LockType::ALL[..]
    } else {
        &[LockType::Mutex]
    };
    for kind in types {
        let lock = kind.of(&client, &format!("{kind:?}"));
        let guard = lock.clone().with_options(fixed_lease(secs(20))).lock()?;
        guard.extend(secs(30))?;
        assert!(lock.inspect()?.is_locked());
        assert!(lock.force_unlock()?);
        assert_lost(guard.unlock(), LossReason::Revoked);
    }

    let mutex = client.mutex("renewed").with_ttl(secs(6));
    let guard = mutex.lock()?;
    assert!(mutex.is_locked()?);
    wait_for_renewals(&client, 1);
    assert_eq!(client.metrics().renewal_failures, 0);
    guard.unlock()
}

/// Uses what Redlock does not support.
fn use_data(deployment: &Deployment) -> Result<()> {
    share_a_batch(&mut deployment.peers(Old));

    let client = peer::connect(&deployment.spec);
    let write = redis::pipe().set("{billing:job}:data", 1).clone();
    let job = client.job("job").with_retention(Duration::MAX);
    job.run(|run| run.transaction::<()>(&write))?;
    assert_eq!(job.history()?.len(), 1);
    assert!(job.status()?.is_some() && job.forget()?);
    job.every(HOUR).run(|run| run.check())?;

    let writer = client.rw_lock("job").write()?;
    writer.transaction::<()>(&write)?;
    writer.downgrade()?.unlock()?;
    assert!(!client.rw_lock("job").is_locked()?);

    let quota = client.semaphore("quota", 2);
    let quota = quota.with_options(hold_at_least(HOUR));
    quota.acquire()?.release()?;
    assert_eq!(quota.available_permits()?, 1);
    assert!(quota.force_unlock()?);

    let value = client.shared_value::<u32>("value");
    value.set(&1)?;
    assert!(value.remove()?);
    Ok(())
}

fn use_everything(spec: &str) -> Result<()> {
    let deployment = Deployment {
        spec: as_user(spec),
        nodes: Vec::new(),
        kinds: &KINDS,
    };
    use_locks(&deployment)?;
    use_data(&deployment)
}

#[test]
fn minimum_is_sufficient() -> Result<()> {
    let server = Server::start()?;
    create_user(&server, &[]);
    use_everything(&server.url())
}

#[test]
fn optional_features_need_no_more_than_before() -> Result<()> {
    let servers = Replicated::start();
    let server = &servers.node.server;
    let features = [
        "A database other than 0",
        "`min_replicas`",
        "[`list`] and `Client::jobs`",
    ];
    create_user(server, &features);
    let url = as_user(&format!("redis://127.0.0.1:{}/1", server.port()));
    let builder = Client::builder().url(url).namespace("billing");
    let client = client_with_long_timeouts(builder.min_replicas(1));

    client.job("job").run(|run| run.check())?;
    let _guards = (client.mutex("a").lock()?, client.rw_lock("b").read()?);
    assert_eq!(client.list("?")?.len(), 2);
    assert_eq!(client.jobs("*")?.len(), 1);
    Ok(())
}

#[test]
fn permissions_for_fast_handoff_are_sufficient() -> Result<()> {
    let server = Server::start()?;
    for line in old_guide().lines() {
        if line.starts_with("ACL SETUSER") {
            server.query::<()>(&portable_acl(line));
        }
    }
    use_everything(&server.url())
}

#[test]
fn permissions_for_sentinel_are_sufficient() -> Result<()> {
    let servers = Replicated::start();
    let primary = &servers.node.server;
    create_user(primary, &[]);

    let sentinel = start_sentinel(primary.port(), 1, 60_000);
    let guide = old_guide();
    let text = guide.split_once("On the sentinels, the user needs `");
    let rule = text.unwrap().1.split('`').next().unwrap();
    sentinel.query::<()>(&format!("ACL SETUSER locks on >PASSWORD -@all {rule}"));
    use_everything(&format!(
        "sentinel redis://{SERVICE_NAME} redis://127.0.0.1:{}",
        sentinel.port()
    ))
}

#[test]
fn permissions_for_cluster_are_sufficient() -> Result<()> {
    let cluster = ClusterFixture::start(3, 0);
    for node in &cluster.nodes {
        create_user(&node.server, &["Cluster"]);
    }
    use_everything(&format!("cluster {}", cluster.nodes[0].proxy.url()))
}

#[test]
fn permissions_for_redlock_are_sufficient() -> Result<()> {
    let mut deployment = Deployment::redlock();
    for node in &deployment.nodes {
        create_user(node, &["Redlock or `restart_quarantine`"]);
    }
    deployment.spec = as_user(&deployment.spec);
    use_locks(&deployment)
}
