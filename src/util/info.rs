//! The replicas in a server's `INFO`.

use std::time::Duration;

use redis::InfoDict;

/// An entry of the list of replicas.
pub(crate) struct ListedReplica {
    /// Where the primary sees it.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The time since its last acknowledgment. `None` until it has finished its initial sync.
    pub(crate) silence: Option<Duration>,
}

/// A replica that has finished its initial sync.
pub(crate) struct OnlineReplica {
    /// The `host:port` at which the primary sees it.
    pub(crate) address: String,
    /// The time since its last acknowledgment.
    pub(crate) lag_secs: u64,
}

/// Whether `info` has a real list of replicas. Hosted servers omit it, or show a placeholder.
pub(crate) fn lists_replicas(info: &InfoDict) -> bool {
    match info.get::<String>("slave0") {
        Some(first) => !first.starts_with("ip=0.0.0.0,"),
        None => info.get("connected_slaves") == Some(0),
    }
}

/// Returns the entries of the list, even if that is not [real](lists_replicas).
pub(crate) fn listed_replicas(info: &InfoDict) -> impl Iterator<Item = ListedReplica> {
    let parse = |replica: String| {
        let field = |name: &str| {
            let mut fields = replica.split(',');
            fields.find_map(|it| it.strip_prefix(name)).unwrap_or("")
        };
        let silence = Duration::from_secs(field("lag=").parse().unwrap_or(0));
        ListedReplica {
            host: field("ip=").to_owned(),
            port: field("port=").parse().unwrap_or(0),
            silence: (field("state=") == "online").then_some(silence),
        }
    };
    let replicas = (0..).map_while(|index: u32| info.get::<String>(&format!("slave{index}")));
    replicas.map(parse)
}

/// Returns none unless `info` [has a real list](lists_replicas).
pub(crate) fn online_replicas(info: &InfoDict) -> impl Iterator<Item = OnlineReplica> {
    let is_real = lists_replicas(info);
    let replicas = listed_replicas(info).take_while(move |_| is_real);
    replicas.filter_map(|replica| {
        Some(OnlineReplica {
            address: format!("{}:{}", replica.host, replica.port),
            lag_secs: replica.silence?.as_secs(),
        })
    })
}
