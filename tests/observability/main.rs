//! Inspection, diagnostics, logging and observers.

mod bad_loggers;
mod doctor;
mod listing;
mod logging;
mod observer;
mod participants;
