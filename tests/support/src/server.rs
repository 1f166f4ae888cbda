//! The standard fixture: a server behind a fault-injecting proxy.

use redis::{Connection, FromRedisValue};

use crate::prelude::*;

/// A server behind a [`Proxy`], with the Lua scripts preloaded.
#[derive(Debug)]
pub struct ProxiedServer {
    // Dropped first, so that its connections end before the server.
    pub proxy: Proxy,
    pub server: Server,
}

impl ProxiedServer {
    pub fn start() -> ProxiedServer {
        ProxiedServer::with_args([])
    }

    /// Starts a server with these arguments, and loads leasehold's scripts.
    pub fn with_args<'a>(args: impl IntoIterator<Item = &'a str>) -> ProxiedServer {
        ProxiedServer::from_server(Server::start_with(args).unwrap())
    }

    /// Uses a server that already runs.
    pub fn from_server(server: Server) -> ProxiedServer {
        load_scripts(&mut connect(&server.url()), script_sources());
        let proxy = Proxy::to(&server);
        ProxiedServer { proxy, server }
    }

    /// Builds clients that connect through the proxy.
    pub fn builder(&self) -> ClientBuilder {
        Client::builder().url(&self.proxy.url())
    }

    pub fn client(&self) -> Client {
        Client::open(&self.proxy.url()).unwrap()
    }

    /// Returns a client that bypasses the proxy.
    pub fn direct_client(&self) -> Client {
        self.server.client()
    }

    /// Opens a raw connection that bypasses any proxy.
    pub fn connection(&self) -> Connection {
        connect(&self.server.url())
    }

    /// Runs a whitespace-separated command such as `PTTL order:1`. Panics on error.
    pub fn query<T: FromRedisValue>(&self, command: &str) -> T {
        query(&mut self.connection(), command)
    }

    /// A client that goes through the proxy.
    pub fn client_with_ttl(&self, ttl: Duration) -> Client {
        self.builder().ttl(ttl).build().expect("a client")
    }

    /// Returns a client with the given TTL that bypasses the proxy.
    pub fn direct_client_with_ttl(&self, ttl: Duration) -> Client {
        let builder = Client::builder().url(&self.server.url()).ttl(ttl);
        builder.build().expect("a client")
    }

    /// Adds a no-op rule whose hits count the matching requests that the server has executed.
    pub fn watch(&self, matches: impl Fn(&Request) -> bool + Send + Sync + 'static) -> RuleHandle {
        self.proxy
            .rule(matches, Action::DelayReply(Duration::ZERO), Times::Always)
    }

    /// How many renewals of the lock `key` have been sent.
    pub fn renewals(&self, key: &str) -> usize {
        self.proxy.count(runs_on("renew", key))
    }

    /// Waits until the lock `witness` has been renewed `n` more times.
    #[track_caller]
    pub fn wait_for_renewals(&self, witness: &Lease, n: usize) {
        let key = witness.name();
        let before = self.renewals(key);
        eventually("the witness is renewed", || {
            witness.check().expect("the witness is held");
            self.renewals(key) >= before + n
        });
    }

    /// The first call of `script` on `key` that a client has sent through the proxy.
    #[track_caller]
    pub fn first_request(&self, script: &str, key: &str) -> Arc<Request> {
        let sent = self.proxy.commands();
        let first = sent
            .into_iter()
            .find(|command| command.runs_on(script, key));
        first.unwrap_or_else(|| panic!("no {script} of {key} was sent"))
    }

    /// Sends a copy of a recorded request to the server, simulating late delivery.
    pub fn replay(&self, command: &Request) -> redis::Value {
        let mut copy = redis::cmd(command.name());
        for arg in &command.args[1..] {
            copy.arg(&arg[..]);
        }
        copy.query(&mut self.connection()).unwrap()
    }

    pub fn exists(&self, key: &str) -> bool {
        self.query(&format!("EXISTS {key}"))
    }

    /// Returns the remaining TTL of `key`, or zero if it has none.
    pub fn ttl(&self, key: &str) -> Duration {
        let ms: i64 = self.query(&format!("PTTL {key}"));
        Duration::from_millis(ms.max(0).unsigned_abs())
    }
}
