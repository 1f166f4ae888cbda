//! Setup for the quickstart: a server and a temporary namespace.

use leasehold::redis::{self, Commands};
use leasehold::testing::Server;

/// A server and a namespace that only this run uses; its keys are removed on drop.
pub(crate) struct Setup {
    pub(crate) url: String,
    pub(crate) namespace: String,
    _server: Option<Server>,
}

impl Setup {
    /// Uses the server at `$REDIS_URL`, or starts a temporary one.
    pub(crate) fn new() -> leasehold::Result<Setup> {
        let (url, server) = match std::env::var("REDIS_URL") {
            Ok(url) => (url, None),
            Err(_) => {
                let server = Server::start()?;
                (server.url(), Some(server))
            }
        };
        let namespace = format!("quickstart-{}", std::process::id());
        Ok(Setup {
            url,
            namespace,
            _server: server,
        })
    }

    fn remove_keys(&self) -> redis::RedisResult<()> {
        let mut connection = redis::Client::open(self.url.as_str())?.get_connection()?;
        let pattern = format!("*{}:*", self.namespace);
        let keys: Vec<String> = connection.scan_match(pattern)?.collect::<Result<_, _>>()?;
        keys.iter().try_for_each(|key| connection.del(key))
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        if let Err(error) = self.remove_keys() {
            eprintln!("failed to clean up namespace {}: {error}", self.namespace);
        }
    }
}
