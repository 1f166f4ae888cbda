//! The first step of a run, and what the later steps share.

use std::sync::Arc;
use std::time::SystemTime;

use leasehold::__private::describe_invisible;
use leasehold::Client;

use super::progress::Progress;
use crate::args::plan::{Mode, Plan};
use crate::connection::ConnectionArgs;
use crate::failure::{Failure, Result, UNAVAILABLE, USAGE};
use crate::output::stderr::report;
use crate::supervision::command::UserCommand;
use crate::supervision::descendants::Group;
use crate::supervision::handle::ReaperHandle;
use crate::supervision::signals::Signals;

/// One call of `run` or `once`.
pub(super) struct Runner<'a> {
    pub(super) connection: &'a ConnectionArgs,
    pub(super) plan: &'a Plan<'a>,
    pub(super) started_at: SystemTime,
    pub(super) client: Client,
    pub(super) progress: Arc<Progress>,
    pub(super) signals: Signals,
    /// The process group in which the command runs.
    pub(super) group: Group,
}

impl<'a> Runner<'a> {
    /// Installs the signal handlers, spawns the reaper and creates the client.
    ///
    /// Dropping the reaper's handle blocks until that process exits. The handle comes first in the
    /// result, so that a caller that returns early drops the client before it.
    pub(super) fn prepare(
        connection: &'a ConnectionArgs,
        plan: &'a Plan,
    ) -> Result<(ReaperHandle, Self)> {
        #[allow(clippy::disallowed_methods, reason = "only a diagnostic")]
        let started_at = SystemTime::now();
        for name in plan.names() {
            check_name(name)?;
        }
        if !matches!(plan.mode, Mode::Any(_) | Mode::Job(_)) && plan.name.contains(',') {
            let hint = "only --any treats it as a list";
            report(&format!("{:?} names a single lock; {hint}", plan.name));
        }
        // Install handlers first, so that a signal cannot leak the lock.
        let signals = Signals::listen().map_err(|error| {
            let message = format!("failed to install signal handlers: {error}");
            Failure::new(UNAVAILABLE, message)
        })?;
        // Its startup overlaps with connecting.
        let reaper = ReaperHandle::spawn()?;

        let mut builder = connection.builder()?.cancelled_by(&signals.cancellation);
        if let Some(ttl) = plan.options.ttl {
            builder = builder.ttl(ttl);
        }
        if !connection.has_label() {
            builder = builder.label(UserCommand::new(plan.options).label());
        }
        let progress = Arc::new(Progress::default());
        let client = connection.build(progress.clone().observe(builder))?;

        let runner = Self {
            connection,
            plan,
            started_at,
            client,
            progress,
            signals,
            group: reaper.group,
        };
        Ok((reaper, runner))
    }
}

/// Rejects what a name picks up from a saved list. It would look like the intended name, but be
/// another lock. The other subcommands accept it, to inspect or remove that.
fn check_name(name: &str) -> Result<()> {
    let problem = if let Some(c) = name.chars().find(|c| matches!(c, '\r' | '\u{feff}')) {
        format!("contains {}", describe_character(c))
    } else if let Some(c) = name.chars().next().filter(|c| c.is_whitespace()) {
        format!("begins with {}", describe_character(c))
    } else if let Some(c) = name.chars().next_back().filter(|c| c.is_whitespace()) {
        format!("ends with {}", describe_character(c))
    } else {
        return Ok(());
    };
    let hint = "remove it; if the name comes from a file, check how that was saved";
    let message = format!("the name {name:?} {problem}; {hint}");
    Err(Failure::new(USAGE, message))
}

fn describe_character(c: char) -> String {
    describe_invisible(c).unwrap_or_else(|| {
        let name = match c {
            '\u{a0}' | '\u{202f}' => "a no-break space",
            _ => "a space",
        };
        format!("{name} (U+{:04X})", u32::from(c))
    })
}
