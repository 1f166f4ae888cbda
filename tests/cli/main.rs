//! End-to-end tests of the CLI, with real signals, terminals and process groups.

mod admin;
mod bad_input;
mod connection;
mod credentials;
mod environment;
mod error_reporting;
mod flock;
mod kinds;
mod loss;
mod monitoring;
mod nested;
mod once;
mod permits;
mod reaper;
mod rollback;
mod running;
mod schedule;
mod schedule_chaos;
mod signals;
mod terminal;
mod tls;
mod waiting;
