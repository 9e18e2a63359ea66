//! Checks the current build against the fixtures and lists recorded from the release.

mod fixtures;
#[path = "../harness/mod.rs"]
mod harness;
mod interfaces;
