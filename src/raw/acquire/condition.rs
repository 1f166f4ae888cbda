//! Waits for a condition on the server without holding or queueing for a lock.

use std::time::{Duration, Instant};

use crossbeam_channel::never;

use super::lock::RawLock;
use crate::backend::Budget;
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::Mode;
use crate::timing::FINAL_REQUEST_TIMEOUT;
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
        let call = self.start(&self.request(Mode::Exclusive)?, wait);
        let deadline = call.deadline;
        let named = |error: Error| error.for_lock(self.name());
        let (mut delay, mut outage_since) = (MIN_DELAY, None);
        call.check_cancelled().map_err(named)?;
        loop {
            let sent_at = Instant::now();
            let budget = call.cap(self.client.backend.budget(), FINAL_REQUEST_TIMEOUT);
            let (error, give_up_at) = match attempt(budget) {
                Ok(Some(output)) => return Ok(output),
                Ok(None) => {
                    outage_since = None;
                    (named(still_waiting(deadline.is_immediate)), deadline.at)
                }
                Err(error) if error.is_retryable() => {
                    let since = *outage_since.get_or_insert(sent_at);
                    (error, deadline.during_outage(since, true))
                }
                Err(error) => return Err(error),
            };
            if deadline.is_immediate || give_up_at.is_some_and(|at| Instant::now() >= at) {
                return Err(error);
            }
            let retry_at = Instant::now() + delay;
            let wake_at = give_up_at.map_or(retry_at, |at| at.min(retry_at));
            call.recv(&never::<()>(), Some(wake_at)).map_err(named)?;
            delay = (delay * 2).min(MAX_DELAY);
        }
    }
}

fn still_waiting(is_immediate: bool) -> Error {
    let kind = if is_immediate {
        ErrorKind::WouldBlock
    } else {
        ErrorKind::TimedOut
    };
    Error::new(kind, "the condition still holds").with_hint("wait longer")
}
