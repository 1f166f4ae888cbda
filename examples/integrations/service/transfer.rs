use backon::{BlockingRetryable, ExponentialBuilder};
use leasehold::{Client, Error, Result, SharedValue, SharedValues};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Clone, Deserialize, PartialEq, Serialize)]
pub struct Transfer {
    pub from: String,
    pub to: String,
    pub cents: u64,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum Outcome {
    Paid,
    Declined,
    /// Another transfer has this ID.
    Conflict,
}

/// How long a crashed process blocks its accounts.
const TTL: Duration = Duration::from_secs(5);
/// How long each attempt waits for the locks.
const TIMEOUT: Duration = Duration::from_secs(2);

pub fn account(client: &Client, name: &str) -> SharedValue<u64> {
    let name = format!("{{bank}}:balance:{name}");
    client.shared_value(name).with_ttl(TTL)
}

pub fn transfer(client: &Client, id: &str, request: &Transfer) -> Result<Outcome> {
    let from = account(client, &request.from);
    let to = account(client, &request.to);
    let record = client
        .shared_value::<Option<(Transfer, Outcome)>>(format!("{{bank}}:transfer:{id}"))
        .with_expiry(Duration::from_hours(7 * 24))
        .with_ttl(TTL);
    let attempt = || {
        (&from, &to, &record).update_with(TIMEOUT, |(from, to, record)| {
            let (first, outcome) =
                record.get_or_insert_with(|| (request.clone(), pay(from, to, request.cents)));
            if first == request {
                *outcome
            } else {
                Outcome::Conflict
            }
        })
    };
    let backoff = ExponentialBuilder::new()
        .with_min_delay(Duration::from_millis(50))
        .with_max_times(5)
        .with_jitter();
    attempt.retry(backoff).when(Error::may_start_over).call()
}

fn pay(from: &mut u64, to: &mut u64, cents: u64) -> Outcome {
    match (from.checked_sub(cents), to.checked_add(cents)) {
        (Some(debited), Some(credited)) => {
            (*from, *to) = (debited, credited);
            Outcome::Paid
        }
        _ => Outcome::Declined,
    }
}
