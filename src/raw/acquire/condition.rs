//! Waits for a condition on the server without holding or queueing for a lock.

use std::time::Duration;

use super::lock::RawLock;
use super::retry::Retry;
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
        let keys = self.keys()?;
        let attempt = |_| {
            call.check_cancelled()?;
            Ok(attempt(
                call.cap(self.client.backend.budget(), FINAL_REQUEST_TIMEOUT),
            )?)
        };
        let pause = |waited: Duration| waited.clamp(MIN_DELAY, MAX_DELAY);
        let busy = || still_waiting(call.deadline.is_immediate);
        let result = Retry::new(&self.client, &keys, &call).poll(pause, busy, attempt);
        result.map_err(|error| error.or_about(self.subject()))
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
