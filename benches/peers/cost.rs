//! Measures what locks cost the servers: CPU time, and the keys that outlive a release.

use leasehold::testing::Server;
use redis::{Client, Connection, InfoDict};

use crate::protocol::Result;

/// Queries a group's servers. It bypasses the relay, so its requests are not counted.
pub(crate) struct Meter {
    servers: Vec<(Client, Connection)>,
}

/// What released locks have left on all servers together.
#[derive(Default)]
pub(crate) struct Leftovers {
    pub(crate) bytes: f64,
    /// The longest remaining TTL, in whole seconds.
    pub(crate) retention: f64,
}

impl Meter {
    pub(crate) fn connect(servers: &[Server]) -> Result<Self> {
        let mut meter = Self {
            servers: Vec::new(),
        };
        for server in servers {
            let client = Client::open(server.url())?;
            let connection = client.get_connection()?;
            meter.servers.push((client, connection));
        }
        Ok(meter)
    }

    /// Stops querying a server that is about to fail.
    pub(crate) fn exclude(&mut self, server: usize) {
        self.servers.remove(server);
    }

    /// Returns the user and system time that the servers have used so far, in seconds.
    pub(crate) fn cpu_time(&mut self) -> Result<f64> {
        let mut total = 0.0;
        for (_, connection) in &mut self.servers {
            let info = redis::cmd("INFO").arg("cpu").query(connection)?;
            total += field(&info, "used_cpu_user")? + field(&info, "used_cpu_sys")?;
        }
        Ok(total)
    }

    /// Measures and deletes the keys that contain `name`. If they stayed, their expiry would add
    /// to the CPU time of a later scenario.
    pub(crate) fn take_leftovers(&mut self, name: &str) -> Result<Leftovers> {
        let mut leftovers = Leftovers::default();
        for (client, connection) in &mut self.servers {
            let pattern = format!("*{name}*");
            let keys: Vec<String> = redis::cmd("KEYS").arg(pattern).query(connection)?;
            if keys.is_empty() {
                continue;
            }
            let mut pipeline = redis::pipe();
            for key in &keys {
                pipeline.cmd("TTL").arg(key);
            }
            for ttl in pipeline.query::<Vec<i32>>(connection)? {
                if ttl == -1 {
                    return Err("a released lock left a key that never expires".into());
                }
                leftovers.retention = leftovers.retention.max(ttl.into());
            }

            // The transaction keeps changes in other clients' buffers out of the difference. It
            // needs a new connection, because the server shrinks an idle one's reply buffer and
            // would allocate another for the first `INFO`.
            let mut transaction = redis::pipe();
            transaction.atomic();
            transaction.cmd("INFO").arg("memory");
            transaction.cmd("DEL").arg(&keys).ignore();
            transaction.cmd("INFO").arg("memory");
            let (before, after) = transaction.query(&mut client.get_connection()?)?;
            let freed = field(&before, "used_memory")? - field(&after, "used_memory")?;
            // A command's first call allocates statistics, which can outweigh a few keys.
            leftovers.bytes += freed.max(0.0);
        }
        Ok(leftovers)
    }
}

pub(crate) fn field(info: &InfoDict, name: &str) -> Result<f64> {
    let value = info.get(name);
    value.ok_or_else(|| format!("INFO does not report {name}").into())
}
