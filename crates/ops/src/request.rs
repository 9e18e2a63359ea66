//! Answers requests and reports them. Only the server's failures count against health.

use std::sync::Arc;
use std::time::Instant;

use metrics::Label;
use sqlx::Pool;
use tokio::sync::oneshot;
use tracing::{Instrument as _, warn};

use crate::report::DirectReporter;
use crate::tasks::direct_sweeps::DirectHandler;
use crate::{names, spans};
use handstamp_core::escape::Escaped;
use handstamp_core::message::{Message, Provides};
use handstamp_inbox::api::request::{Reply, Request, RequestHandler};
use handstamp_inbox::api::{Access, NeedsOf, Store};
use handstamp_inbox::apply::requests::{self, RequestOutcome};
use handstamp_inbox::apply::{BatchFailure, Consumer};
use handstamp_inbox::failure::{Failure, FailureKind};

pub struct Responder<DB: Store> {
    consumer: Consumer<DB>,
    pool: Pool<DB>,
    reporter: Arc<DirectReporter>,
}

impl<DB: Store> Responder<DB> {
    pub fn new<H: RequestHandler<Access: Access<Database = DB>>>(
        pool: &Pool<DB>,
        state: &impl Provides<NeedsOf<H>>,
    ) -> Arc<Self> {
        let () = H::CHECK_KEY;
        Arc::new(Self {
            consumer: Consumer::of::<H>(state),
            pool: pool.clone(),
            reporter: DirectReporter::of(pool, &DirectHandler::of::<H>(), "request"),
        })
    }

    /// See [`Consumer::announce`].
    pub async fn announce(self: Arc<Self>) {
        self.consumer.announce(&self.pool).await;
    }

    pub async fn respond(self: Arc<Self>, request: Request) -> Reply {
        let consumer = self.consumer.name();
        let message = match request.into_message() {
            Ok(message) => message,
            Err(failure) => return finish(consumer, RequestOutcome::of_failure(failure)),
        };
        let span = spans::apply(consumer, &consumer.into(), &[&message], 1);
        // A disconnect drops this future. A task that holds its key finishes, so that the client's retry finds a reply.
        let (_waiting, client) = oneshot::channel();
        let task =
            tokio::spawn(async move { finish(consumer, self.run(&message, client).await) }.instrument(span));
        task.await
            .unwrap_or_else(|panic| finish(consumer, Err(Failure::new(FailureKind::CommitUnknown, panic))))
    }

    async fn run(&self, message: &Message, client: oneshot::Receiver<!>) -> Result<RequestOutcome, Failure> {
        let started = Instant::now();
        let report = |result| drop(self.reporter.call_ended(&self.pool, message, started, result));
        let abandoned = async { drop(client.await) };
        let outcome =
            requests::run(&self.consumer, &self.pool, message, abandoned, |done| report(Ok(done))).await;
        outcome.inspect_err(|failure| report(Err(BatchFailure::elsewhere(failure.clone()))))
    }
}

fn finish(consumer: &'static str, outcome: Result<RequestOutcome, Failure>) -> Reply {
    if let Err(failure) = &outcome
        && failure.postponed_for().is_none()
    {
        warn!(consumer, key = failure.key(), "a request failed: {}", Escaped(failure));
    }
    let (result, reply) = RequestOutcome::into_reply(outcome);
    count(consumer, result);
    reply
}

/// Counts a request under a value of the label `result`.
pub fn count(consumer: &'static str, result: &'static str) {
    names::REQUESTS.counter(&[Label::new("consumer", consumer), Label::new("result", result)]).increment(1);
}
