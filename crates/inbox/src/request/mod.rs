//! Applies a request once, and gives every retry the same reply.
//!
//! The statuses follow the IETF draft "The Idempotency-Key HTTP Header Field".

mod exclusion;
mod extract;
mod incoming;
mod outcome;
mod reply;

use sqlx::Pool;

pub(crate) use exclusion::lock;
pub use extract::{Caller, PathParams};
pub(crate) use incoming::fingerprint;
pub use incoming::{Request, Scope};
pub use outcome::RequestOutcome;
pub use reply::Reply;

use self::exclusion::RunningRequest;
use crate::apply::{Consumer, Disposition, JobDone, JobFailure};
use crate::failure::Failure;
use crate::handler::Handler;
use crate::store::{Connections, Store, results};
use handstamp_core::message::{Arguments, Message};

/// A handler with `key = idempotency_key` that returns a [`Reply`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot answer requests",
    label = "expected an `#[idempotent]` function with `key = idempotency_key` that returns `Result<Reply, E>`"
)]
pub trait RequestHandler: Handler<Arguments: Arguments> {
    #[doc(hidden)]
    const CHECK_KEY: () =
        assert!(Self::OPTIONS.is_request, "a request's handler needs `key = idempotency_key`");
}

#[diagnostic::do_not_recommend]
impl<H: Handler<Arguments: Arguments, Output: ReplyResult>> RequestHandler for H {}

pub trait ReplyResult {}

impl<E> ReplyResult for Result<Reply, E> {}

/// Answers a request. `committed` receives the result of its transaction, if that commits.
pub async fn run<DB: Store>(
    consumer: &Consumer<DB>,
    pool: &Pool<DB>,
    message: &Message,
    committed: impl FnOnce(JobDone),
) -> Result<RequestOutcome, Failure> {
    let key = match consumer.spec().key.read(message) {
        Ok(key) => key,
        Err(error) => return Ok(RequestOutcome::Invalid(error.to_string())),
    };
    let (stored_key, fingerprint) = (key.stored(), consumer.spec().fingerprint(message));
    let stored_reply = || async {
        let encoded = results::read(pool, consumer.name(), &stored_key, fingerprint).await;
        encoded.map_err(|failure| failure.with_key(Some(&key)))?.as_deref().map(Reply::decode).transpose()
    };
    // This needs no lock, so the copies of a finished request never conflict.
    if let Some(reply) = stored_reply().await? {
        return Ok(RequestOutcome::Repeated(reply));
    }
    let Some(running) = RunningRequest::start(pool, consumer.name(), &stored_key) else {
        return Ok(RequestOutcome::InProgress);
    };
    let mut done = match consumer.apply(&Connections::of(pool), message).await {
        Ok(done) => done,
        Err(JobFailure { failure, .. }) => return RequestOutcome::of_failure(failure),
    };
    drop(running);
    let outcome = match done.reply.take() {
        Some(reply) => RequestOutcome::Applied(reply),
        None if done.dispositions == [Disposition::Collision] => return Ok(RequestOutcome::Mismatch),
        None => stored_reply().await?.map_or(RequestOutcome::Erased, RequestOutcome::Repeated),
    };
    committed(done);
    Ok(outcome)
}
