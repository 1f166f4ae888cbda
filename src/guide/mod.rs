#![doc = include_str!("rustdoc_links.txt")]
#![doc = include_str!("README.md")]

// Each page ends with relative link definitions for Markdown viewers. The first definition of a
// label wins, so `rustdoc_links.txt` overrides them here. `.ci/links` checks both sets.

// Not a doctest, because its programs need other crates and a shell. `.ci/snippets` runs them.
#[cfg(not(doctest))]
#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("start.md")]
pub mod start {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("choosing.md")]
pub mod choosing {}

// Not a doctest, because its recipe needs other crates. `tests/faults/recipes.rs` runs its code.
#[cfg(not(doctest))]
#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("writing.md")]
pub mod writing {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("production.md")]
pub mod production {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("jobs.md")]
pub mod jobs {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("cli.md")]
pub mod cli {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("servers.md")]
pub mod servers {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("runbooks.md")]
pub mod runbooks {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("limits.md")]
pub mod limits {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("recipes.md")]
pub mod recipes {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("design.md")]
pub mod design {}
