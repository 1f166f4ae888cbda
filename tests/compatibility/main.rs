//! Checks this version against a build of the commit that defines stored format 1.
//!
//! `.ci/run compatibility` builds the old version, and runs these tests.

mod acl;
mod cli;
mod fixture;
mod forgotten;
mod locks;
mod peer;
mod stored_data;
