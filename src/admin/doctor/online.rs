//! The replicas that a primary lists in its `INFO`.

use redis::InfoDict;

use crate::util::info::online_replicas;

/// A replica acknowledges every second, but stays listed for a minute after its host has died. This
/// is the default of `min-replicas-max-lag`.
const MAX_WORKING_LAG_SECS: u64 = 10;

/// Returns the address of each online replica that `min-replicas-to-write` counts.
pub(super) fn working_replicas(info: &InfoDict) -> Vec<String> {
    online_replicas(info)
        .filter(|replica| replica.lag_secs <= MAX_WORKING_LAG_SECS)
        .map(|replica| replica.address)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_that_is_syncing_or_lagging_does_not_count() {
        let info = InfoDict::new(
            "connected_slaves:3\r\n\
             slave0:ip=::1,port=1,state=wait_bgsave,offset=0,lag=0\r\n\
             slave1:ip=::1,port=2,state=online,offset=9,lag=11\r\n\
             slave2:ip=::1,port=3,state=online,offset=9,lag=10\r\n",
        );
        assert_eq!(working_replicas(&info), ["::1:3"]);
    }
}
