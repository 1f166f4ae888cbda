//! What operators can see: diagnostics, listings, lock details, logs and events.
//!
//! The `inspect` fields and metrics that all lock types share are tested in `conformance`.

mod doctor;
mod doctor_replicas;
mod inspection;
mod listing;
mod logging;
mod metrics;
mod observer;
mod waiting;
