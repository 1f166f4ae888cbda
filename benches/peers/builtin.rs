//! The workers that this executable contains: leasehold and a bare `BLPOP` token.

use leasehold::Client;
use parking_lot::Mutex;

use crate::protocol::{self, Result};

/// Ends the URL of a server whose replica must acknowledge each lock.
pub(crate) const REPLICATED: &str = "?replicated";

pub(crate) fn serve(ports: &str, id: &str, urls: &[&str]) -> Result<()> {
    if id == "blpop" {
        return serve_token(ports, urls[0]);
    }
    // The results describe the default settings, so no scenario may tune any.
    let client = match urls {
        [url] if url.ends_with(REPLICATED) => {
            Client::builder().url(*url).min_replicas(1).build()?
        }
        [url] => Client::open(url)?,
        _ => Client::builder().redlock(urls.iter().copied()).build()?,
    };
    if id.ends_with("-fair") {
        let lock = |name: &str| Ok(client.fair_mutex(name).lock()?);
        protocol::serve(ports, lock, |guard| Ok(guard.unlock()?))
    } else {
        let lock = |name: &str| Ok(client.mutex(name).lock()?);
        protocol::serve(ports, lock, |guard| Ok(guard.unlock()?))
    }
}

/// Passes one list element around. It has no owner and no expiry, so a crash loses it for good.
fn serve_token(ports: &str, url: &str) -> Result<()> {
    const CREATE: &str =
        "if redis.call('SETNX', KEYS[2], 1) == 1 then redis.call('RPUSH', KEYS[1], 1) end";
    let connection =
        Mutex::new(redis::Client::open(protocol::with_nodelay(url)?)?.get_connection()?);
    let execute = |command: &redis::Cmd| command.exec(&mut *connection.lock());
    let created = Mutex::new(String::new());
    let lock = |name: &str| {
        if *created.lock() != name {
            let keys = [name.to_owned(), format!("{name}:created")];
            execute(redis::cmd("EVAL").arg(CREATE).arg(2).arg(&keys))?;
            *created.lock() = name.to_owned();
        }
        execute(redis::cmd("BLPOP").arg(name).arg(0))?;
        Ok(name.to_owned())
    };
    let unlock = |name: String| Ok(execute(redis::cmd("RPUSH").arg(name).arg(1))?);
    protocol::serve(ports, lock, unlock)
}
