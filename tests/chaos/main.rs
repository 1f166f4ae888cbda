//! Randomized fault injection with history checking.

mod campaign;
mod histories;
mod history;
mod history_checker;
mod increments;
mod ledger;
