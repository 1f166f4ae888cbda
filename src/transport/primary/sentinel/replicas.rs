//! What the sentinels say about the replicas.

use std::collections::{HashMap, HashSet};

use redis::Value;

use crate::transport::replication::Announcement;

/// One entry of `SENTINEL REPLICAS`.
#[derive(Clone)]
pub(super) struct ListedReplica {
    address: (String, u16),
    /// The sentinels keep an entry for each address of a replica. `None` if they have not reached it.
    run_id: Option<String>,
    /// Only `s_down` counts, because a promotion briefly marks its replica `disconnected`.
    is_down: bool,
    is_promoted: bool,
}

pub(super) fn parse(reply: Value) -> Vec<ListedReplica> {
    let entries: Vec<HashMap<String, String>> = redis::from_redis_value(reply).unwrap_or_default();
    let parse_entry = |mut fields: HashMap<String, String>| {
        let flags = fields.remove("flags")?;
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        Some(ListedReplica {
            address: (fields.remove("ip")?, fields.get("port")?.parse().ok()?),
            run_id: fields.remove("runid").filter(|id| !id.is_empty()),
            is_down: has_flag("s_down"),
            is_promoted: has_flag("promoted"),
        })
    };
    let replicas = entries.into_iter().filter_map(parse_entry);
    // A sentinel takes a tool that is downloading a backup for a replica without a port.
    replicas.filter(|replica| replica.address.1 != 0).collect()
}

/// Combines the `lists` of all sentinels. Any of them can lead a failover, so the longest counts.
///
/// The leader keeps listing a new `primary` as a promoted replica until it has reconfigured the
/// others, which can take minutes, so that entry is skipped.
pub(super) fn summarize(
    lists: impl Iterator<Item = Vec<ListedReplica>>,
    primary: &(String, u16),
) -> Announcement {
    let mut summary = Announcement::default();
    for mut list in lists {
        list.retain(|replica| replica.address != *primary && !replica.is_down);
        summary.is_promoting |= list.iter().any(|replica| replica.is_promoted);
        let mut run_ids = HashSet::new();
        list.retain(|replica| replica.run_id.clone().is_none_or(|id| run_ids.insert(id)));
        summary.count = summary.count.max(list.len() as u32);
        let addresses = list.into_iter().map(|replica| replica.address);
        summary.addresses.get_or_insert_default().extend(addresses);
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the port and the flags of the replicas in each list. The primary has port 1.
    fn summary(lists: &[&[(&str, &str)]]) -> (u32, bool) {
        let entry = |&(port, flags): &(&str, &str)| {
            let fields = ["ip", "host", "port", port, "flags", flags];
            Value::Array(fields.map(|text| Value::BulkString(text.into())).into())
        };
        let lists = lists
            .iter()
            .map(|list| parse(Value::Array(list.iter().map(entry).collect())));
        let summary = summarize(lists, &("host".into(), 1));
        (summary.count, summary.is_promoting)
    }

    #[test]
    fn replica_counts_unless_every_sentinel_considers_it_down() {
        let down = ("2", "s_down,slave,disconnected");
        assert_eq!(summary(&[&[down], &[]]), (0, false));
        assert_eq!(
            summary(&[&[down], &[("2", "slave,disconnected")]]),
            (1, false)
        );
    }

    #[test]
    fn backup_is_not_a_replica() {
        let backup = ("0", "slave,disconnected");
        assert_eq!(summary(&[&[("2", "slave"), backup]]), (1, false));
    }

    #[test]
    fn promotion_lasts_until_the_replica_is_the_primary() {
        let other = ("3", "slave");
        assert_eq!(
            summary(&[&[other], &[("2", "slave,promoted"), other]]),
            (2, true)
        );
        assert_eq!(
            summary(&[&[other], &[("1", "slave,promoted"), other]]),
            (1, false)
        );
    }
}
