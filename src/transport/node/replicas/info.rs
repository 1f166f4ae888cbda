//! The `INFO` command that surveys the replicas, and its reply.

use redis::InfoDict;

use crate::transport::connection::{Capability, Endpoint};
use crate::transport::replication::{Link, List, Survey};
use crate::util::info::{listed_replicas, lists_replicas};

/// Returns the question about the replicas, and about the syncs that they have had.
pub(crate) fn question(endpoint: &Endpoint) -> redis::Cmd {
    let mut question = redis::cmd("INFO");
    if endpoint.has(Capability::Sections) == Some(true) {
        question.arg("replication").arg("stats");
    } else {
        question.arg("default");
    }
    question
}

pub(super) fn parse(info: &InfoDict) -> Survey {
    let list = if lists_replicas(info) {
        List::Real
    } else if info.contains_key(&"slave0") {
        List::Placeholder
    } else {
        List::Absent
    };
    if info.get::<String>("role").as_deref() == Some("slave") {
        return Survey {
            list,
            ..Survey::default()
        };
    }
    let links = listed_replicas(info).map(|replica| Link {
        address: (replica.host, replica.port),
        silence: replica.silence,
    });
    Survey {
        list,
        links: links.collect(),
        departures: departures(info),
        history: info.get("master_replid"),
        previous_history: info.get("master_replid2"),
    }
}

/// Each sync begins a link. If the server hides how many it has, this changes with an arrival
/// instead.
fn departures(info: &InfoDict) -> Option<i64> {
    let full: i64 = info.get("sync_full")?;
    let partial: i64 = info.get("sync_partial_ok")?;
    let connected: i64 = info.get("connected_slaves").unwrap_or(0);
    Some(full.wrapping_add(partial).wrapping_sub(connected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_that_can_be_true_is_real() {
        for (info, list) in [
            ("connected_slaves:0", List::Real),
            ("connected_slaves:1\r\nslave0:ip=::1,port=1", List::Real),
            ("slave0:ip=0.0.0.0,port=0", List::Placeholder),
            ("connected_slaves:1", List::Absent),
            ("role:master", List::Absent),
            ("", List::Absent),
        ] {
            assert!(parse(&InfoDict::new(info)).list == list, "{info}");
        }
    }

    #[test]
    fn departures_are_the_syncs_that_have_no_link() {
        let info = "sync_full:3\r\nsync_partial_ok:2\r\nconnected_slaves:1";
        assert_eq!(departures(&InfoDict::new(info)), Some(4));
        assert_eq!(departures(&InfoDict::new("connected_slaves:1")), None);
    }
}
