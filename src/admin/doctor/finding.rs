//! What `doctor` reports.

use crate::error::{Error, Remedy};
use crate::util::text::escape;

/// A problem reported by [`Client::doctor`](crate::Client::doctor).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Finding {
    /// How serious the problem is.
    pub severity: Severity,
    /// The problem, including the node that it concerns.
    pub message: String,
    /// How to fix it.
    pub remedy: String,
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) recommends: Option<Remedy>,
}

impl Finding {
    pub(super) fn from_error(severity: Severity, problem: &str, error: &Error) -> Self {
        Self {
            severity,
            message: escape(format!("{problem}: {}", error.message())),
            remedy: error
                .hint()
                .unwrap_or("check the client's configuration")
                .into(),
            recommends: error.remedy(),
        }
    }

    pub(super) fn advisory(message: impl Into<String>, remedy: &str) -> Self {
        Self {
            severity: Severity::Advisory,
            message: message.into(),
            remedy: remedy.to_owned(),
            recommends: None,
        }
    }
}

/// How serious a [`Finding`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum Severity {
    /// The configuration can lose locks, grant them twice, or make acquires or fenced writes fail.
    Unsafe,
    /// Worth fixing, but not by itself a threat to mutual exclusion.
    Advisory,
}
