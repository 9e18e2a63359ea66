//! Runs a request, or repeats its saved reply.

mod exclusion;
mod outcome;

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, maybe_done};
use sqlx::Pool;
use tokio::time::timeout;

pub(crate) use self::exclusion::lock;
pub use self::exclusion::until_finished;
use self::exclusion::{InProgress, RUNNING, RequestId, WAITING};
pub use self::outcome::RequestOutcome;
use super::{BatchDone, Consumer};
use crate::api::Store;
use crate::api::request::reply::ErrorReply;
use crate::api::request::{Identity, Reply};
use crate::db::within;
use crate::failure::{CancelCause, Failure, FailureKind};
use crate::retention::results::{self, StoredResult};
use crate::transaction::Connections;
use crate::transaction::pools::HandlerSlot;
use handstamp_core::message::Message;
use handstamp_flow::Disposition;

/// How long a request waits for a connection. A proxy may hide that the client has left, and few wait less than this.
const POOL_TIMEOUT: Duration = Duration::from_secs(10);

/// The same while a copy already waits. It need only outlast a burst of retries that read their stored reply.
const COPY_POOL_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers a request. `committed` receives the result of its transaction, if that commits.
///
/// `abandoned` completes when the client stops waiting. Unless the request holds its key by then, it never runs, because
/// another process could meanwhile refuse the client's retry.
pub async fn run<DB: Store>(
    consumer: &Consumer<DB>,
    pool: &Pool<DB>,
    message: &Message,
    abandoned: impl Future<Output = ()> + Send,
    committed: impl FnOnce(BatchDone),
) -> Result<RequestOutcome, Failure> {
    // `Request::into_message` has checked what the client chose.
    let key =
        consumer.spec().key.read(message).map_err(|error| Failure::new(FailureKind::Configuration, error))?;
    let id = RequestId::new(pool, consumer.name(), key.stored());
    if RUNNING.contains(&id) {
        return Ok(RequestOutcome::InProgress);
    }
    let mut abandoned = pin!(maybe_done(abandoned));
    let connections = tokio::select! {
        biased;
        () = &mut abandoned => return Ok(RequestOutcome::Abandoned),
        connected = connect(pool, &id) => connected,
    };
    let outcome = match connections {
        Ok((slot, connections)) => {
            let request = ConnectedRequest { consumer, connections: &connections, message, id: &id };
            let outcome = slot.scope(request.answer(Box::pin(abandoned.as_mut()), committed)).await;
            connections.release();
            outcome
        }
        Err(failure) => Err(failure),
    };
    match outcome {
        Err(failure) if failure.kind() == FailureKind::Cancelled && abandoned.output_mut().is_some() => {
            Ok(RequestOutcome::Abandoned)
        }
        Err(failure) if failure.kind() == FailureKind::Decode => {
            RequestOutcome::of_unreadable(consumer.spec(), message, &key)
                .ok_or_else(|| failure.with_key(Some(&key)))
        }
        Err(failure) => RequestOutcome::of_failure(failure.with_key(Some(&key))),
        outcome => outcome,
    }
}

/// Waits for the one connection that a request uses.
async fn connect<DB: Store>(
    pool: &Pool<DB>,
    id: &RequestId,
) -> Result<(HandlerSlot, Connections<DB>), Failure> {
    let first = WAITING.enter(id);
    let limit = if first.is_some() { POOL_TIMEOUT } else { COPY_POOL_TIMEOUT };
    let connecting = async {
        let slot = HandlerSlot::acquire(&Connections::of(pool), true).await?;
        Ok((slot, Connections::prepare(pool).await?))
    };
    timeout(limit, connecting).await.unwrap_or_else(|_| {
        Err(match first {
            Some(_) => {
                Failure::environment("acquiring a connection from the pool", sqlx::Error::PoolTimedOut)
            }
            None => Failure::cancelled(CancelCause::RequestInProgress, InProgress),
        })
    })
}

struct ConnectedRequest<'a, DB: Store> {
    consumer: &'a Consumer<DB>,
    connections: &'a Connections<DB>,
    message: &'a Message,
    id: &'a RequestId,
}

impl<DB: Store> ConnectedRequest<'_, DB> {
    async fn answer(
        &self,
        abandoned: BoxFuture<'_, ()>,
        committed: impl FnOnce(BatchDone),
    ) -> Result<RequestOutcome, Failure> {
        // This needs no lock, so the copies of a finished request never conflict.
        let stored = self.look_up().await?;
        if let Some(outcome) = self.repeat(&stored)? {
            return Ok(outcome);
        }
        if stored.is_paused {
            return Ok(RequestOutcome::Paused);
        }
        let Some(running) = RUNNING.enter(self.id) else { return Ok(RequestOutcome::InProgress) };
        let applied = self.consumer.apply_until(self.connections, self.message, abandoned).await;
        drop(running);
        let mut done = match applied {
            Ok(done) => done,
            Err(failed) => return Err(self.recover(failed.failure).await),
        };
        let is_collision = done.dispositions == [Disposition::Collision];
        let outcome = match done.reply.take() {
            Some(reply) => RequestOutcome::Applied(reply),
            None => match self.repeat(&self.look_up().await?)? {
                Some(outcome) => outcome,
                None if is_collision => RequestOutcome::Mismatch,
                None => RequestOutcome::Erased,
            },
        };
        if !is_collision {
            committed(done);
        }
        Ok(outcome)
    }

    /// An error that shows only its response may hide a statement that a schema change has invalidated. That would fail every
    /// later request on this connection.
    async fn recover(&self, failure: Failure) -> Failure {
        if failure.find::<ErrorReply>().is_some_and(|error| error.is_opaque)
            && let Some(mut connection) = self.connections.take_cached()
        {
            match within(DB::STATEMENT_TIMEOUT, DB::clear_statements(&mut connection)).await {
                Ok(()) => self.connections.give_back(connection),
                Err(_) => connection.close_on_drop(),
            }
        }
        failure
    }

    async fn look_up(&self) -> Result<StoredResult, Failure> {
        let spec = self.consumer.spec();
        results::read(self.connections, spec.consumer, &self.id.key, spec.fingerprint(self.message)).await
    }

    /// Returns the answer if the key has a reply.
    fn repeat(&self, stored: &StoredResult) -> Result<Option<RequestOutcome>, Failure> {
        let Some((reply, earlier)) = stored.json.as_deref().map(Reply::decode).transpose()? else {
            return Ok(None);
        };
        let is_same = stored.is_same
            || earlier.matches(&Identity::of(self.message, self.consumer.spec().options.volatile));
        Ok(Some(if is_same { RequestOutcome::Repeated(reply) } else { RequestOutcome::Mismatch }))
    }
}
