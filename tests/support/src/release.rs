//! Differences between the releases of the server that the tests may find installed.

use std::sync::LazyLock;

use redis::InfoDict;

use crate::prelude::*;

/// The major and minor version. Valkey reports 7.2, the release of Redis that it is based on.
static RELEASE: LazyLock<(u32, u32)> = LazyLock::new(|| {
    let info: InfoDict = Server::start().unwrap().query("INFO server");
    let version: String = info.get("redis_version").unwrap();
    let mut numbers = version.split('.').map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
});

/// Reports a skip and returns `true` if the server is older than the `release` that added
/// `feature`.
///
/// Unlike [`skip`], this is allowed in CI, which runs old releases on purpose.
#[must_use = "the test must return if it is skipped"]
pub fn skip_before(release: (u32, u32), feature: &str) -> bool {
    if *RELEASE >= release {
        return false;
    }
    let (major, minor) = release;
    crate::report_skip(&format!("requires Redis {major}.{minor} for {feature}"));
    true
}

/// Adapts an `ACL SETUSER` command to the server. Redis 6.0 allows every channel and rejects rules
/// about them, so this omits those there, as the guide says to do.
pub fn portable_acl(command: &str) -> String {
    let mut words: Vec<_> = command.split_whitespace().collect();
    if *RELEASE < (6, 2) {
        words.retain(|word| *word != "resetchannels" && !word.starts_with('&'));
    }
    words.join(" ")
}
