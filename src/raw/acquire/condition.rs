//! Waits for a condition on the server without holding or queueing for a lock.

use std::time::Duration;

use super::call::Call;
use super::last_seen::Obstacle;
use super::lock::RawLock;
use crate::backend::Budget;
use crate::error::Result;
use crate::protocol::Mode;
use crate::wait::Wait;

const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_millis(500);

impl RawLock {
    /// Repeats `attempt` with exponential backoff until it returns `Some`. Timeouts, cancellation
    /// and outages end the wait as they would end an acquire of this lock.
    pub(crate) fn poll<T>(
        &self,
        wait: &Wait,
        mut attempt: impl FnMut(Budget) -> Result<Option<T>>,
    ) -> Result<T> {
        self.repeat(wait, |call, budget| {
            call.check_cancelled()?;
            attempt(budget)
        })
    }

    /// Repeats `attempt` through an outage, for as long as an acquire of this lock would. A
    /// cancellation ends the retries, but does not prevent the first attempt.
    #[cfg(feature = "serde")]
    pub(crate) fn retry<T>(&self, wait: &Wait, attempt: impl Fn(Budget) -> Result<T>) -> Result<T> {
        self.repeat(wait, |_, budget| attempt(budget).map(Some))
    }

    fn repeat<T>(
        &self,
        wait: &Wait,
        mut attempt: impl FnMut(&Call, Budget) -> Result<Option<T>>,
    ) -> Result<T> {
        let call = self.start(&self.request(Mode::Exclusive)?, wait);
        let keys = self.keys()?;
        let result = self.run(call, |call| {
            let backend = &self.client.backend;
            let attempt = || Ok(call.request(backend.budget(), |budget| attempt(call, budget))?);
            call.poll(&self.client, &keys, Obstacle::Condition, backoff, attempt)
        });
        result.map_err(|error| error.or_about(self.subject()))
    }
}

/// Returns the delay before the next poll. Each delay doubles the time spent waiting so far.
fn backoff(waited: Duration) -> Duration {
    waited.clamp(MIN_DELAY, MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first delays in milliseconds, if every poll takes `latency`.
    fn delays(latency: Duration) -> Vec<u128> {
        let mut waited = Duration::ZERO;
        let mut delays = Vec::new();
        for _ in 0..10 {
            waited += latency;
            let delay = backoff(waited);
            waited += delay;
            delays.push(delay.as_millis());
        }
        delays
    }

    #[test]
    fn delay_doubles_up_to_a_limit() {
        assert_eq!(
            delays(Duration::ZERO),
            [5, 5, 10, 20, 40, 80, 160, 320, 500, 500]
        );
    }

    #[test]
    fn slow_server_is_polled_less_often() {
        assert_eq!(
            delays(Duration::from_millis(20)),
            [20, 60, 140, 300, 500, 500, 500, 500, 500, 500]
        );
    }
}
