//! Compile test: this library builds only while the API of every release exists under the enabled features.
#![allow(dead_code, reason = "the items are type-checked, never called")]

#[rustfmt::skip]
#[allow(warnings, unused_qualifications, clippy::all, clippy::pedantic, reason = "generated")]
mod api;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod attribute;
#[cfg(all(feature = "postgres", feature = "testing"))]
mod inference;
mod queues;
mod traits;
