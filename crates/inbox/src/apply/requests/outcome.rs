use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::api::HandlerSpec;
use crate::api::request::incoming::ENCODING;
use crate::api::request::reply::{ErrorReply, Refusal};
use crate::api::request::{Reply, RequestProblem};
use crate::failure::{CancelCause, Failure, FailureKind};
use handstamp_core::key::Key;
use handstamp_core::message::{Message, describe_for_sender};

const RETRY: &str = "retry the request with the same key";
/// A pause lasts minutes rather than seconds.
const PAUSE_RETRY_SECONDS: u128 = 30;

/// How a request ended, unless the server failed.
#[derive(Debug)]
pub enum RequestOutcome {
    Applied(Reply),
    Repeated(Reply),
    InProgress,
    /// Its key was used for another request.
    Mismatch,
    /// It was applied, but its reply is gone.
    Erased,
    /// The handler was not called.
    Invalid(Reply),
    /// The handler refused it, and nothing was stored.
    Rejected(Reply),
    /// Its client left before it held its key.
    Abandoned,
    /// An operator has paused its consumer.
    Paused,
}

impl RequestOutcome {
    /// Returns the failure if it is the server's.
    pub fn of_failure(failure: Failure) -> Result<Self, Failure> {
        match failure.kind() {
            FailureKind::Key => Ok(Self::Invalid(RequestProblem::InvalidKey.reply(&failure.to_string()))),
            FailureKind::Rejected => refusal(&failure).ok_or(failure)?.map(Self::Rejected),
            _ if failure.cancel_cause() == Some(CancelCause::RequestInProgress) => Ok(Self::InProgress),
            _ => Err(failure),
        }
    }

    /// Explains why the handler's arguments cannot be read. It reads them again, because the first error was written for an
    /// operator. Returns `None` if an extractor panics, which is the server's failure.
    pub(super) fn of_unreadable(spec: &HandlerSpec, request: &Message, key: &Key) -> Option<Self> {
        let error = catch_unwind(AssertUnwindSafe(|| (spec.extract)(request, key))).ok()?.err()?;
        let failure = Failure::from_handler(error);
        let detail = describe_for_sender(failure.get_ref(), request.payload().unwrap_or_default());
        match failure.find::<Refusal>() {
            Some(Refusal(reply)) => reply.check().ok().map(|()| Self::Invalid(reply.clone())),
            None if is_compressed(request) => {
                let reply =
                    RequestProblem::UnsupportedEncoding.reply("send the body without a Content-Encoding");
                Some(Self::Invalid(reply.header("accept-encoding", "identity")))
            }
            None => {
                Some(Self::Invalid(RequestProblem::InvalidBody.reply(&failure.rejection().unwrap_or(detail))))
            }
        }
    }

    /// Returns its name in metrics, and its reply.
    pub fn into_reply(outcome: Result<Self, Failure>) -> (&'static str, Reply) {
        match outcome {
            Ok(Self::Applied(reply)) => ("applied", reply),
            Ok(Self::Repeated(reply)) => ("repeated", reply.header("idempotent-replayed", "true")),
            Ok(Self::Rejected(reply)) => ("rejected", reply),
            Ok(Self::Invalid(reply)) => ("invalid", reply),
            Ok(Self::InProgress) => {
                ("in_progress", RequestProblem::InProgress.reply(RETRY).header("retry-after", "1"))
            }
            Ok(Self::Mismatch) => (
                "mismatch",
                RequestProblem::KeyReused.reply(
                    "an earlier request with this key was applied, and this one differs from it; use a new \
                     Idempotency-Key only for a new operation",
                ),
            ),
            Ok(Self::Erased) => {
                ("erased", RequestProblem::ResponseErased.reply("the request was already applied"))
            }
            Ok(Self::Abandoned) => ("abandoned", unavailable(1)),
            Ok(Self::Paused) => ("unavailable", unavailable(PAUSE_RETRY_SECONDS)),
            Err(failure) => failed(&failure),
        }
    }
}

/// Looks at the body too, because a proxy may decompress it and keep the header.
fn is_compressed(request: &Message) -> bool {
    request.headers().iter().any(|(name, _)| name == ENCODING.as_bytes())
        && str::from_utf8(request.payload().unwrap_or_default()).is_err()
}

/// Returns the reply to a handler's rejection, without the context that was added around it.
fn refusal(failure: &Failure) -> Option<Result<Reply, Failure>> {
    match failure.find::<Refusal>() {
        Some(Refusal(reply)) => Some(reply.check().map(|()| reply.clone())),
        None => failure.rejection().map(|text| Ok(RequestProblem::Rejected.reply(&text))),
    }
}

fn failed(failure: &Failure) -> (&'static str, Reply) {
    let is_temporary = matches!(
        failure.kind(),
        FailureKind::Environment | FailureKind::CommitUnknown | FailureKind::Cancelled
    );
    let seconds = failure.retry_after().map(|delay| delay.as_millis().div_ceil(1_000));
    match (seconds.or(is_temporary.then_some(1)), failure.find::<ErrorReply>()) {
        (Some(seconds), _) => ("unavailable", unavailable(seconds)),
        (None, Some(own)) => ("failed", own.reply.clone()),
        (None, None) => {
            ("failed", RequestProblem::Failed.reply("if you retry the request, use the same key"))
        }
    }
}

fn unavailable(retry_seconds: u128) -> Reply {
    RequestProblem::Unavailable.reply(RETRY).header("retry-after", retry_seconds.to_string())
}
