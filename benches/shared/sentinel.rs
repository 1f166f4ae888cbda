//! A sentinel and a replica for a primary that clients reach over the simulated network.

use std::slice;
use std::sync::Arc;

use leasehold::testing::Server;
use leasehold::{Client, ClientBuilder};

use crate::link::{Link, Relay};
use crate::protocol::Result;

pub(crate) struct Sentinel {
    pub(crate) server: Server,
    pub(crate) replica: Server,
    /// Builds clients that reach both the sentinel and the primary through the relay.
    pub(crate) builder: ClientBuilder,
}

impl Sentinel {
    /// Returns once the replica is in sync. It is beside the primary, without a delay.
    pub(crate) fn start(primary: &Server, to_primary: &Link, relay: &Arc<Relay>) -> Result<Self> {
        let port = primary.port().to_string();
        let replica = Server::start_with(["--replicaof", "127.0.0.1", &port])?;
        wait_for_replica(primary)?;
        let server = Server::start_sentinel(&format!("sentinel monitor main 127.0.0.1 {port} 1"))?;
        let to_sentinel = Link::new(Some(relay), slice::from_ref(&server), 1)?;
        let relayed_port = port_of(&to_primary.urls[0])?;
        let builder = Client::builder()
            .sentinel("main", &to_sentinel.urls)
            .address_mapping(move |host, _| (host.to_owned(), relayed_port));
        Ok(Self {
            server,
            replica,
            builder,
        })
    }
}

fn wait_for_replica(primary: &Server) -> Result<()> {
    let mut commands = redis::pipe();
    commands.set("probe", 1).ignore();
    commands.cmd("WAIT").arg(1).arg(60_000);
    let mut connection = redis::Client::open(primary.url())?.get_connection()?;
    match commands.query(&mut connection)? {
        (1,) => Ok(()),
        _ => Err("the replica has not connected".into()),
    }
}

fn port_of(url: &str) -> Result<u16> {
    let (_, port) = url.rsplit_once(':').ok_or("no port")?;
    Ok(port.trim_end_matches('/').parse()?)
}
