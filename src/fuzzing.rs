//! Entry points for the targets in `tests/fuzz`. Compiled only with `--cfg fuzzing`.

use redis::FromRedisValue;

use crate::connection::ConnectionManager;
use crate::inspect::LockKind;
use crate::protocol::{
    AcquireReply, Crash, Keys, Ownership, RunReply, Snapshot, validate_namespace,
};
use crate::util::slot::slot_of;
use crate::{Error, Predecessor};

/// Returns the keys of all valid locks with this name, and asserts that they share a cluster slot.
pub fn keys(namespace: &str, name: &str) -> Vec<String> {
    if validate_namespace(namespace).is_err() {
        return Vec::new();
    }
    let all: Vec<String> = [
        LockKind::Mutex,
        LockKind::RwLock,
        LockKind::Semaphore,
        LockKind::Job,
        LockKind::SharedValue,
    ]
    .into_iter()
    .filter_map(|kind| Keys::new(namespace, name.into(), kind).ok())
    .flat_map(|keys| keys.all().into_iter().map(String::from).collect::<Vec<_>>())
    .collect();
    for key in &all {
        assert_eq!(slot_of(key), slot_of(&all[0]), "{all:?}");
    }
    all
}

/// Decodes RESP bytes as each type of reply.
pub fn reply(bytes: &[u8]) {
    let Ok(value) = redis::parse_redis_value(bytes) else {
        return;
    };
    let _ = AcquireReply::<RunReply>::from_redis_value_ref(&value);
    let _ = Ownership::from_redis_value_ref(&value);
    let _ = Snapshot::from_redis_value_ref(&value);
    let _ = Predecessor::new(
        Crash::from_redis_value(value).ok().as_ref(),
        crate::protocol::LockKind::Mutex,
    );
}

/// Returns the error if `url` is invalid.
pub fn url(url: &str) -> Option<Error> {
    ConnectionManager::open(url).err()
}
