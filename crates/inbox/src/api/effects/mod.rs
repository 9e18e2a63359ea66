#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;

use std::fmt::Debug;

#[cfg(feature = "postgres")]
pub use self::postgres::{Effect, EffectArguments, Effects};
use super::follow_up::RecordedStep;
use crate::db::Dialect;
use crate::failure::Failure;
use handstamp_core::record::Record;

/// Records and runs the statements of `Effects`, which only PostgreSQL has.
pub trait EffectsStore: Dialect {
    /// The buffer of recorded statements.
    type Effects: Default + Debug + Send + Sync;

    /// Sets the `Call` that the next handler call sees.
    fn set_call(effects: &mut Self::Effects, call: Call);

    /// Discards what the last handler call recorded.
    fn discard_call(effects: &mut Self::Effects);

    /// Takes the result and events of the last handler call.
    fn take_output(effects: &mut Self::Effects) -> PendingOutput;

    /// Returns whether any statement is recorded.
    fn has_statements(effects: &Self::Effects) -> bool;

    /// Returns whether the recorded statements only write rows, and so leave no setting or role to those that follow.
    fn only_write_rows(effects: &Self::Effects) -> bool;

    /// Runs the recorded statements in order.
    fn write_effects(
        connection: &mut Self::Connection,
        effects: &[&Self::Effects],
    ) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Information about the current message, for a handler that takes `&mut Effects`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Call {
    /// A text that is the same on every delivery. Pass it to the provider so that it acts only once. It is `consumer:key`,
    /// and empty in a batch handler. With `effect = lease(…)`, it has at most 255 bytes, and a prefix for its database.
    pub idempotency_key: String,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// With `effect = lease(…)`, whether an earlier call may have taken effect, because it failed or was
    /// interrupted. `false` if a `check` found that it had not.
    pub may_have_acted: bool,
}

/// The result and events that an `Effects` handler produced for one message.
#[derive(Debug, Default)]
pub struct PendingOutput {
    /// The JSON result for callers that resubmit the message.
    pub result: Option<String>,
    /// Events to publish.
    pub records: Vec<Record>,
    /// Jobs and timers.
    pub steps: Vec<RecordedStep>,
}
