use super::Reply;
use super::reply::Refusal;
use crate::failure::{CancelCause, Failure, FailureKind};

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
    Invalid(String),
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
        match (failure.kind(), failure.find::<Refusal>()) {
            (FailureKind::Key | FailureKind::Decode, _) => Ok(Self::Invalid(failure.to_string())),
            (FailureKind::Rejected, Some(Refusal(reply))) => {
                reply.check().map(|()| Self::Rejected(reply.clone()))
            }
            (FailureKind::Rejected, None) => Ok(Self::Rejected(Reply::problem(
                422,
                "The request was rejected",
                &failure.get_ref().to_string(),
            ))),
            _ if failure.cancel_cause() == Some(CancelCause::RequestInProgress) => Ok(Self::InProgress),
            _ => Err(failure),
        }
    }

    /// Returns its name in metrics, and its reply.
    pub fn into_reply(outcome: Result<Self, Failure>) -> (&'static str, Reply) {
        match outcome {
            Ok(Self::Applied(reply)) => ("applied", reply),
            Ok(Self::Repeated(reply)) => ("repeated", reply.header("idempotent-replayed", "true")),
            Ok(Self::Rejected(reply)) => ("rejected", reply),
            Ok(Self::Invalid(detail)) => ("invalid", Reply::problem(400, "The request is invalid", &detail)),
            Ok(Self::InProgress) => (
                "in_progress",
                Reply::problem(409, "A request with this key is in progress", RETRY)
                    .header("retry-after", "1"),
            ),
            Ok(Self::Mismatch) => (
                "mismatch",
                Reply::problem(
                    422,
                    "The key belongs to another request",
                    "an earlier request with this key was applied, and this one differs from it; resend that request \
                     for its response, and use a new Idempotency-Key only for a new operation",
                ),
            ),
            Ok(Self::Erased) => (
                "erased",
                Reply::problem(410, "The response is no longer stored", "the request was already applied"),
            ),
            Ok(Self::Abandoned) => ("abandoned", unavailable(1)),
            Ok(Self::Paused) => ("unavailable", unavailable(PAUSE_RETRY_SECONDS)),
            Err(failure) => {
                let is_temporary = matches!(
                    failure.kind(),
                    FailureKind::Environment | FailureKind::CommitUnknown | FailureKind::Cancelled
                );
                match failure
                    .retry_after()
                    .map(|delay| delay.as_millis().div_ceil(1_000))
                    .or(is_temporary.then_some(1))
                {
                    Some(seconds) => ("unavailable", unavailable(seconds)),
                    None => ("failed", Reply::problem(500, "The request failed", RETRY)),
                }
            }
        }
    }
}

fn unavailable(retry_seconds: u128) -> Reply {
    Reply::problem(503, "The service is unavailable", RETRY).header("retry-after", retry_seconds.to_string())
}
