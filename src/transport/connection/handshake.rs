//! Opens a socket to an endpoint: resolves its host, dials, negotiates TLS and authenticates.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use redis::{ConnectionAddr, ConnectionInfo, RedisConnectionInfo};

use super::credentials::explain_rejection;
use super::dial;
use super::endpoint::Endpoint;
use super::resolver::Peer;
use super::socket::{Socket, Stream};
use crate::timing::MIN_TIMEOUT;
use crate::transport::failure::{Failure, Limit};
use crate::util::stdio;

impl Endpoint {
    /// Connects and authenticates within `timeout`.
    pub(super) fn connect(&self, timeout: Duration) -> Result<Socket, Failure> {
        if !self.is_discovered.load(Ordering::Acquire) {
            let cause = "no sentinel has reported its address yet";
            return Err(Failure::disconnected(&self.address(), cause));
        }
        stdio::reopen_if_closed();
        let deadline = Instant::now() + timeout.max(MIN_TIMEOUT);
        let limit = Limit::Connect(timeout);
        // Both are read under the lock that `move_to` holds, so that they describe the same host.
        let (info, resolver) = {
            let info = self.info.lock();
            (info.clone(), self.resolver())
        };
        let unreachable = |error: io::Error| self.unreachable(self.classify(error.into()), limit);
        let Some(resolver) = resolver else {
            let settings = self.settings(&info, deadline, limit)?;
            let socket = connect_unix(info.addr(), deadline).map_err(unreachable)?;
            return self.log_in(socket, &settings, deadline, limit);
        };

        // Resolve first, so that a host that has moved is noticed even if the provider fails.
        let addresses = resolver
            .resolve(deadline)
            .map_err(|error| self.unreachable(self.unresolved(&resolver.host, error), limit))?;
        let settings = self.settings(&info, deadline, limit)?;
        let (stream, address) = dial::connect(&addresses, deadline).map_err(unreachable)?;
        let peer = Peer { resolver, address };
        let result = self
            .start_session(Stream::new(stream), peer.clone(), deadline, limit)
            .and_then(|socket| self.log_in(socket, &settings, deadline, limit));
        if result.is_ok() {
            peer.prefer();
        } else {
            peer.avoid();
        }
        result
    }

    /// Performs the TLS handshake with `peer`, if this endpoint uses TLS.
    #[cfg_attr(not(feature = "tls-no-provider"), expect(unused_variables))]
    fn start_session(
        &self,
        stream: Stream,
        peer: Peer,
        deadline: Instant,
        limit: Limit,
    ) -> Result<Socket, Failure> {
        #[cfg(feature = "tls-no-provider")]
        if let Some(tls) = &self.tls {
            let session = tls
                .session(&peer.resolver.host)
                .map_err(|e| self.not_connected(e))?;
            let stream = super::tls::handshake(session, stream, deadline)
                .map_err(|error| self.explain(self.classify(error.into()), limit))?;
            self.is_tls_confirmed.store(true, Ordering::Relaxed);
            return Ok(Socket::new(stream, Some(peer)));
        }
        Ok(Socket::new(stream, Some(peer)))
    }

    /// Authenticates, and selects the database.
    fn log_in(
        &self,
        mut socket: Socket,
        settings: &RedisConnectionInfo,
        deadline: Instant,
        limit: Limit,
    ) -> Result<Socket, Failure> {
        let mut execute = |command: &redis::Cmd| {
            socket.send(&command.get_packed_command())?;
            let timeout = deadline.saturating_duration_since(Instant::now());
            socket.recv(timeout)?.extract_error()
        };
        let explain = |error| self.explain(self.classify(error), limit);
        if let Some(password) = settings.password() {
            execute(redis::cmd("AUTH").arg(settings.username()).arg(password))
                .map_err(|error| explain_rejection(explain(error), settings))?;
        }
        if settings.db() != 0 {
            execute(redis::cmd("SELECT").arg(settings.db())).map_err(explain)?;
        }
        Ok(socket)
    }

    /// Returns the database and the current credentials.
    fn settings(
        &self,
        info: &ConnectionInfo,
        deadline: Instant,
        limit: Limit,
    ) -> Result<RedisConnectionInfo, Failure> {
        let mut settings = info.redis_settings().clone();
        if let Some(provider) = &self.credentials {
            let credentials =
                super::credentials::obtain(provider, deadline, limit, &self.abandoned_calls)
                    .map_err(|error| self.not_connected(error))?;
            settings = settings.set_password(credentials.password);
            if let Some(username) = credentials.username {
                settings = settings.set_username(username);
            }
        }
        Ok(settings)
    }
}

#[cfg_attr(not(unix), expect(unused_variables))]
fn connect_unix(addr: &ConnectionAddr, deadline: Instant) -> io::Result<Socket> {
    match addr {
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => loop {
            match dial::try_connect_unix(path) {
                // The server's backlog is full, and `poll` cannot wait for room in it.
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
                {
                    std::thread::sleep(Duration::from_millis(5));
                }
                result => return Ok(Socket::new(Stream::new(result?), None)),
            }
        },
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}
