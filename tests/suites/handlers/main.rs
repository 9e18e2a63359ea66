//! Handlers as they may be written: `#[idempotent]` accepts them without a warning. What it refuses is in `tests/attribute`.
#![deny(warnings, future_incompatible)]
#![allow(dead_code, clippy::unused_async, reason = "most handlers are there to be compiled")]
#![allow(clippy::too_many_arguments, clippy::toplevel_ref_arg, reason = "that is how they may be written")]

mod cfg;
mod connections;
mod effects;
mod filters;
mod hostile_names;
mod keys_and_options;
mod macro_rules;
mod many_messages;
mod parameters;
mod same_names;
mod strict_lints;
