//! Formatting and printing.
#![allow(clippy::disallowed_methods, reason = "only diagnostics")]

pub(crate) mod attempt;
pub(crate) mod info;
pub(crate) mod logger;
pub(crate) mod status;
pub(crate) mod stderr;
pub(crate) mod term;
pub(crate) mod text;
pub(crate) mod time;
