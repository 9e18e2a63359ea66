//! What a worker decides about the external calls that it runs.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::CallResult;
use crate::failure::{Failure, FailureKind, Panicked};
use handstamp_flow::{CallEnd, Disposition};

/// The worker that runs a handler's calls. `apply` and webhooks have none, because their callers decide when to call.
pub trait CallSupervisor: Send + Sync {
    /// Completes once no further call may start. Running calls continue.
    fn stopping(&self) -> BoxFuture<'static, ()>;

    /// Learns how a call ended. See [`handstamp_flow::UnrecordedCalls::trips`].
    fn ended(&self, end: CallEnd, is_repeat: bool, failure: Option<&Failure>);

    /// Learns that a call's write will be retried. The caller keeps `write` alive until the next attempt ends.
    fn write_delayed(&self, write: &Arc<DelayedWrite>);
}

/// The write after a successful call, which has met a lock or a database outage.
#[derive(Debug)]
pub struct DelayedWrite {
    /// When the call ended.
    pub since: Instant,
    /// The latest failure, with the message's key.
    pub failure: Failure,
}

/// Classifies the failure of a handler whose call may have acted.
pub(super) fn end_of_handler(failure: &Failure) -> CallEnd {
    match failure.kind() {
        FailureKind::Cancelled => CallEnd::Other,
        FailureKind::Handler if !failure.describes_data() && failure.find::<Panicked>().is_none() => {
            CallEnd::Unanswered
        }
        // The provider may be a database.
        FailureKind::Environment => CallEnd::Unanswered,
        _ => CallEnd::Unrecorded,
    }
}

/// Classifies the result of the transaction after a successful call. Only a cancellation ends its retries in an outage.
pub(super) fn end_of_write(result: &CallResult) -> CallEnd {
    match result {
        Ok(Some(done)) if done.dispositions == [Disposition::Applied] => CallEnd::Recorded,
        Ok(Some(done)) if done.dispositions == [Disposition::Parked] => CallEnd::Unrecorded,
        Err(failed) if failed.failure.reason().is_some() => CallEnd::Unrecorded,
        _ => CallEnd::Other,
    }
}
