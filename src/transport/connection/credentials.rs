//! Credentials that change while a client is running.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;
use std::{fmt, iter};

use parking_lot::Mutex;
use redis::{ConnectionInfo, RedisConnectionInfo};

use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::transport::failure::{Failure, Limit};
use crate::util::task::Task;
use crate::util::text::trim;

/// Bounds the threads that a hung credentials provider can accumulate.
const MAX_ABANDONED_CALLS: usize = 32;

/// A password or access token, and optionally a username. `Debug` omits both.
///
/// See [`ClientBuilder::credentials_provider`](crate::ClientBuilder::credentials_provider).
#[derive(Clone)]
pub struct Credentials {
    pub(super) username: Option<String>,
    pub(super) password: String,
}

impl Credentials {
    /// Creates credentials for the user in the URL, or for the default user if it has none.
    pub fn new(password: impl Into<String>) -> Self {
        Self {
            username: None,
            password: password.into(),
        }
    }

    /// Authenticates as `username` instead of the user in the URL.
    #[must_use]
    pub fn with_username(mut self, username: impl Into<String>) -> Self {
        self.username = Some(username.into());
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

pub(crate) type CredentialsProvider = Arc<dyn Fn() -> Result<Credentials, BoxError> + Send + Sync>;

/// Calls to the credentials provider that have outlived their deadline.
pub(super) type AbandonedCalls = Mutex<Vec<Arc<Task<Result<Credentials>>>>>;

/// The provider has no timeout, so it runs on a thread that is abandoned at `deadline`.
pub(super) fn obtain(
    provider: &CredentialsProvider,
    deadline: Instant,
    limit: Limit,
    abandoned: &AbandonedCalls,
) -> Result<Credentials> {
    abandoned.lock().retain(|call| !call.is_finished());
    if abandoned.lock().len() < MAX_ABANDONED_CALLS {
        let provider = provider.clone();
        let call = Task::new();
        call.start("leasehold-auth", move |_| call_provider(&provider));
        if let Some(result) = call.wait(deadline) {
            return result.clone();
        }
        abandoned.lock().push(call);
    }
    Err(Error::unavailable(format!("timed out obtaining credentials{limit}")).with_hint(None))
}

fn call_provider(provider: &CredentialsProvider) -> Result<Credentials> {
    let denied = |message: &str| Error::new(ErrorKind::AccessDenied, message).with_hint(None);
    match catch_unwind(AssertUnwindSafe(&**provider)) {
        Ok(Ok(credentials)) => Ok(credentials),
        Ok(Err(error)) => {
            let causes = iter::successors(error.source(), |&cause| cause.source());
            let causes: String = causes.map(|cause| format!(": {cause}")).collect();
            let message = format!("failed to obtain credentials: {error}{causes}");
            Err(denied(&message))
        }
        Err(_) => Err(denied("the credentials provider panicked")),
    }
}

/// Gives a user without a password an empty one. Without a password nothing would send `AUTH`, and
/// the connection would silently belong to the default user.
pub(super) fn ensure_authenticated(info: ConnectionInfo) -> ConnectionInfo {
    let settings = info.redis_settings().clone();
    if settings.username().is_some() && settings.password().is_none() {
        return info.set_redis_settings(settings.set_password(""));
    }
    info
}

/// Adds the likely cause to the `failure` of an `AUTH`, if the credentials look mistyped.
pub(super) fn explain_rejection(mut failure: Failure, settings: &RedisConnectionInfo) -> Failure {
    if !failure.error.message().contains("WRONGPASS") {
        return failure;
    }
    let username = settings.username().unwrap_or_default();
    let password = settings.password().unwrap_or_default();
    let hint = if password.is_empty() {
        // redis-cli reads `redis://word@host` as a password, whereas the URL standard says user.
        "there is a user name but no password; if the word before @ is the password, put a colon \
         before it, as in redis://:PASSWORD@host"
    } else if trim(username) != username {
        "the user name begins or ends with a space, a carriage return or another invisible \
         character, which is probably not part of it"
    } else if trim(password) != password {
        "the password begins or ends with a space, a line ending or another invisible character, \
         which is probably not part of it"
    } else {
        return failure;
    };
    failure.error = failure.error.with_hint(hint);
    failure
}
