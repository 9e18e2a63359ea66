//! Runs a message or a batch through one inbox transaction: claim, handler, guard, commit.
//!
//! This module is independent of the broker. [`handstamp_flow::TransactionMachine`] decides the order of the steps.

pub mod banner;
mod batch;
pub(crate) mod call;
mod cause;
mod caveats;
mod consumer;
mod context;
mod execute;
mod format;
mod holding;
mod ingest;
mod instance;
mod last_attempt;
mod learned;
mod leased;
mod on_dead;
mod park;
pub mod predecessor;
mod rate_gate;
mod read;
mod record_types;
pub mod requests;
mod sharing;
mod slot;
mod startup;
mod units;
mod waiting;
mod webhook;

use serde::de::DeserializeOwned;
use sqlx::Pool;

pub use self::batch::{
    Batch, BatchDone, BatchFailure, Duplicate, NextMessage, Origin, ParkedMessage, QueueOrigin,
    SharingReport, Task, Times, UnusableValue, summarise,
};
pub use self::caveats::{CallPath, caveats};
pub use self::consumer::Consumer;
pub use self::instance::key_definition;
pub use self::last_attempt::{ParkRequest, RecordedFailure, record_failure};
pub use self::leased::{CallSupervisor, DelayedWrite};
pub use self::on_dead::declare_on_dead;
pub use self::predecessor::PredecessorClaim;
pub use self::rate_gate::{RateGate, without_rate_limits};
pub use self::waiting::{BatchRow, Tenure, WaitingOrigin};
use crate::api::DatabaseOf;
use crate::api::handler::Handler;
use crate::failure::{Failure, FailureKind};
use crate::retention::results;
use crate::transaction::Connections;
use handstamp_core::key::{Comparison, fingerprint};
use handstamp_core::message::{Arguments, Message};
use handstamp_flow::AbortReason;
pub use handstamp_flow::Disposition;

/// Returns the result that the handler `H` saved with `store_result` when it applied this message.
///
/// Returns `None` if the handler stored no result, an operator erased it, the key has been pruned, or the key was
/// applied with a different payload. For an HTTP API, use `endpoint` or `respond` instead: `apply` parks a refused
/// message, which an operator could replay, and does not separate callers.
///
/// If the primary has a synchronous standby, this waits for it, which needs the privileges of `apply`.
///
/// # Errors
/// Fails with `Key` if the message has no usable key, `Decode` if the result does not deserialize to `T`,
/// `Cancelled` if the schema registry is unavailable, or `Environment` if the database fails.
pub async fn stored_result<H, T>(pool: &Pool<DatabaseOf<H>>, message: &Message) -> Result<Option<T>, Failure>
where
    H: Handler<Arguments: Arguments>,
    T: DeserializeOwned,
{
    let format = H::FORMAT.map(|format| format.with_message_key(H::KEY.decodes_message_key()));
    let message = &format::decode(format, message).await?;
    let key = call::caught(|| H::KEY.read(message)).map_err(|error| Failure::new(FailureKind::Key, error))?;
    let comparison = Comparison {
        key: &H::KEY,
        volatile: H::OPTIONS.volatile,
        reads_protobuf: H::Arguments::READS_PROTOBUF,
    };
    let fingerprint = fingerprint(comparison, message);
    let stored = results::read(&Connections::of(pool), H::CONSUMER, &key.stored(), fingerprint).await?;
    let Some(result) = stored.json.filter(|_| stored.is_same) else {
        return Ok(None);
    };
    let result = serde_json::from_str(&result).map_err(|error| {
        let (key, error) = (key.readable(), handstamp_core::message::without_values(&error));
        let text = format!(
            "failed to deserialize the stored result of `{}` for key {key} as the requested type: {error}",
            H::CONSUMER
        );
        Failure::new(FailureKind::Decode, text)
    })?;
    Ok(Some(result))
}

impl From<FailureKind> for AbortReason {
    fn from(kind: FailureKind) -> Self {
        match kind {
            FailureKind::Environment => Self::Environment,
            FailureKind::CommitUnknown => Self::Unknown,
            FailureKind::Handler => Self::Handler,
            FailureKind::Key | FailureKind::Decode => Self::Unreadable,
            FailureKind::Rejected => Self::Rejected,
            FailureKind::TransactionEnded => Self::TransactionEnded,
            FailureKind::WentBack => Self::WentBack,
            FailureKind::Superseded => Self::Superseded,
            FailureKind::Cancelled => Self::Cancelled,
            FailureKind::Configuration => Self::Misconfigured,
        }
    }
}
