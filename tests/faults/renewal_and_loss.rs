//! Renewals that fail, holders that lose their lock, and fixed leases that get another end.

mod extending;
mod knowing;
mod renewals;
