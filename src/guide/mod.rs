#![doc = include_str!("rustdoc_links.txt")]
#![doc = include_str!("README.md")]

// Each page ends with relative link definitions for Markdown viewers. The first definition of a
// label wins, so `rustdoc_links.txt` overrides them here. `.ci/links` checks both sets.

// Not a doctest, because its programs need other crates and a shell. `.ci/snippets` runs them.
#[cfg(not(doctest))]
#[allow(clippy::test_attr_in_doctest)]
#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("tutorial.md")]
pub mod tutorial {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("choosing.md")]
pub mod choosing {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("configuration.md")]
pub mod configuration {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("limits.md")]
pub mod limits {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("fencing.md")]
pub mod fencing {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("diagrams/rustdoc_links.txt")]
#[doc = include_str!("jobs.md")]
pub mod jobs {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("patterns.md")]
pub mod patterns {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("servers.md")]
pub mod servers {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("errors.md")]
pub mod errors {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("operations.md")]
pub mod operations {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("cli.md")]
pub mod cli {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("deployment.md")]
pub mod deployment {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("migration.md")]
pub mod migration {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("design.md")]
pub mod design {}
