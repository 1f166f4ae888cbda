//! How the command ended, and what the next holder is told about that.

pub(super) struct Exit {
    pub(super) code: u8,
    /// What a job's history records if `code` is not 0.
    pub(super) reason: String,
    /// Whether the command has succeeded although `code` is not 0, so that a job is not retried.
    pub(super) has_done_work: bool,
    /// Whether the command was cut short, which replaces any earlier failure on record.
    pub(super) is_crash: bool,
}

impl Exit {
    pub(super) fn new(code: u8, reason: String) -> Self {
        Self {
            code,
            reason,
            has_done_work: false,
            is_crash: false,
        }
    }

    pub(super) fn crash(code: u8, reason: String) -> Self {
        Self {
            is_crash: true,
            ..Self::new(code, reason)
        }
    }

    /// For a successful command whose background work was cut short.
    pub(super) fn stopped_leftovers(code: u8, reason: String) -> Self {
        Self {
            has_done_work: true,
            ..Self::crash(code, reason)
        }
    }
}
