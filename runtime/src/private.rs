//! Items that the macros' expansions and the API's bounds name. They can change in any release.

pub use handstamp_core::filter::{Filter, FilterFunction, JsonScalar};
pub use handstamp_core::format::Format;
pub use handstamp_core::key::{KeyFunction, KeySource};
pub use handstamp_core::message::{Argument, Arguments, Needs, Nothing, Provides, Span};
pub use handstamp_core::tenant::TenantSource;
pub use handstamp_core::version::VersionGuard;
pub use handstamp_flow::{OnEqual, OnFailure, OnGap, OnUnknown, Order, Versions};
pub use handstamp_inbox::api::follow_up::{FailureHandler, JobArgument};
pub use handstamp_inbox::api::handler::adapter::{Adapter, Savepoint, boxed};
pub use handstamp_inbox::api::handler::generated::{
    Checked, Condition, Findings, Matches, ReadKey, Takes, assert_condition, assert_name_is_free, checked,
    hooked, key, matches,
};
pub use handstamp_inbox::api::handler::{
    OnCollision, OnLate, OnOutOfRange, OnStuck, OnTombstone, Options, Outcome, StartAt,
};
pub use handstamp_inbox::api::request::returned;
pub use handstamp_inbox::api::{Hook, assert_caller_is_known, assert_tombstones_arrive, hook_state};
pub use handstamp_inbox::transaction::Isolation;
pub use handstamp_macros::beside;

#[cfg(feature = "kafka")]
pub use crate::worker::List;
pub use crate::worker::Serves;
