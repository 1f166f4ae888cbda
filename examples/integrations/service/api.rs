//! Turns a request into a status and a body.

use std::time::Duration;

use leasehold::{Client, ErrorKind, LockOptions, Result, redis};
use percent_encoding::percent_decode_str;

use crate::http::Answer;
use crate::transfer::{Outcome, Transfer, account, transfer};

/// How long a read waits for Redis.
const MAX_WAIT: Duration = Duration::from_secs(2);

pub(crate) fn answer(client: &Client, method: &str, path: &str) -> Answer {
    // `o:3` and `o%3A3` are the same ID, so they must get the same key.
    let parts = path.split('/').skip(1).map(percent_decode_str);
    let parts: Vec<_> = parts.map(|part| part.decode_utf8_lossy()).collect();
    let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    let result = match (method, &parts[..]) {
        ("GET", ["ready"]) => check_readiness(client),
        ("GET", ["balances", accounts]) => balances(client, accounts),
        ("POST", ["transfers", id, from, to, cents]) => pay(client, id, from, to, cents),
        _ => Ok((400, "invalid request".into())),
    };
    match result {
        Ok(answer) => answer,
        Err(error) if error.kind() == ErrorKind::InvalidName => (400, "reserved name".into()),
        Err(error) if error.kind() == ErrorKind::Cancelled => (503, "shutting down".into()),
        Err(error) if error.may_start_over() => (503, error.to_string()),
        Err(error) => (500, error.to_string()),
    }
}

/// `ping` would also succeed on a server that cannot grant a lock, such as a replica or a full one.
fn check_readiness(client: &Client) -> Result<Answer> {
    // With this many permits, a host that dies during its check does not fail those of the others.
    let options = LockOptions::new().max_hold(Duration::from_secs(5));
    let semaphore = client.semaphore("ready", 1000).with_options(options);
    semaphore.try_acquire_for(MAX_WAIT)?.release()?;
    Ok((200, "ready".into()))
}

fn pay(client: &Client, id: &str, from: &str, to: &str, cents: &str) -> Result<Answer> {
    if ![id, from, to].into_iter().all(is_valid_name) || from == to {
        return Ok((400, "invalid ID or accounts".into()));
    }
    let Ok(cents) = cents.parse() else {
        return Ok((400, "the amount must be a whole number".into()));
    };
    let request = Transfer {
        from: from.into(),
        to: to.into(),
        cents,
    };
    Ok(match transfer(client, id, &request)? {
        Outcome::Paid => (200, "done".into()),
        Outcome::Declined => (409, "insufficient funds".into()),
        Outcome::Conflict => (409, "another transfer has this ID".into()),
    })
}

/// A transfer writes both balances at once, and `MGET` is atomic too, so this needs no lock.
fn balances(client: &Client, names: &str) -> Result<Answer> {
    if !names.split(',').all(is_valid_name) {
        return Ok((400, "invalid account".into()));
    }
    let mut read = redis::pipe();
    read.cmd("MGET");
    for name in names.split(',') {
        read.arg(account(client, name).key());
    }
    let (balances,): (Vec<Option<u64>>,) = client.query_with(MAX_WAIT, &read)?;
    let balances: Vec<_> = balances.iter().map(|it| it.unwrap_or(0)).collect();
    Ok((200, format!("{balances:?}")))
}

fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    (1..=64).contains(&name.len()) && name.chars().all(is_allowed)
}
