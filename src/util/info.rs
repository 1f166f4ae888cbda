//! The replicas in a server's `INFO`.

use redis::InfoDict;

/// A replica that has finished its initial sync.
pub(crate) struct OnlineReplica {
    /// The `host:port` at which the primary sees it.
    pub(crate) address: String,
    /// How much of the primary's history it has acknowledged.
    pub(crate) offset: u64,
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

/// Returns none unless `info` [has a real list](lists_replicas).
pub(crate) fn online_replicas(info: &InfoDict) -> impl Iterator<Item = OnlineReplica> {
    let parse_if_online = |replica: String| {
        let field = |name: &str| {
            let mut fields = replica.split(',');
            fields.find_map(|it| it.strip_prefix(name)).unwrap_or("")
        };
        (field("state=") == "online").then(|| OnlineReplica {
            address: format!("{}:{}", field("ip="), field("port=")),
            offset: field("offset=").parse().unwrap_or(0),
            lag_secs: field("lag=").parse().unwrap_or(0),
        })
    };
    let is_real = lists_replicas(info);
    let replicas = (0..).map_while(|index: u32| info.get::<String>(&format!("slave{index}")));
    replicas
        .take_while(move |_| is_real)
        .filter_map(parse_if_online)
}
