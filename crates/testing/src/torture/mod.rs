//! Runs a handler through cancellation, rollback and redelivery.

mod batch;
mod report;

use std::error::Error;
use std::fmt::Debug;
use std::future::pending;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_util::future::join;
use sqlx::Pool;

use batch::NO_DEAD_LETTER;
use report::Verdict;
pub use report::{Fault, TortureError, Trial};

use handstamp_core::message::{Arguments, Message, Provides};
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::api::{DatabaseOf, NeedsOf};
use handstamp_inbox::apply::requests::{self, RequestOutcome};
use handstamp_inbox::apply::{Batch, BatchFailure, Consumer, Disposition, Origin};
use handstamp_inbox::consumers;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::transaction::footprint::Footprint;

/// The maximum number of cancellation trials per message, spread evenly over its await points.
const MAX_CANCELLATIONS: usize = 50;
/// A poll count that disables cancellation.
const NEVER: usize = usize::MAX;

/// An async closure that reads the state a handler changes.
pub trait Look {
    /// The snapshot that is compared before and after each trial.
    type Seen: PartialEq + Debug;

    /// Reads the current state.
    fn look(&self) -> impl Future<Output = Self::Seen>;
}

impl<F: AsyncFn() -> T, T: PartialEq + Debug> Look for F {
    type Seen = T;

    fn look(&self) -> impl Future<Output = T> {
        self()
    }
}

/// Tests a handler against cancellation, rollback and redelivery, and returns the number of trials.
///
/// `look` must read everything that the handler changes: rows, and test doubles such as the call counter of a payment
/// provider stub. Other state is not checked. The messages must be valid and have distinct keys. Each ends up applied
/// once, and at least one must change that state. The inbox tables are created if they are missing.
///
/// For a handler with `key = idempotency_key`, convert `Request`s with `into_message`. Each must get a reply in `Ok`.
///
/// Given two or more messages, it also runs them as one batch and compares the rows written with those of single
/// transactions. It ignores timestamps, and columns that differ between two runs of the batch. Requests, and
/// handlers with `batch = 1` or a `mode`, are exempt.
///
/// A handler with `effect = lease(…)` may repeat its external calls under the same idempotency key. Test it with
/// `apply` and a failing provider instead.
///
/// # Errors
/// Fails if a rolled-back run left an effect behind, an effect happened twice or not at all, or batching changed the
/// result. The error names the trial and the likely cause.
///
/// # Panics
/// Panics if the inbox cannot be set up in the database, or if the handler has `effect = lease(…)`.
pub async fn torture<H>(
    pool: &Pool<DatabaseOf<H>>,
    messages: &[Message],
    look: impl Look,
) -> Result<usize, TortureError>
where
    H: Handler<Arguments: Arguments>,
    (): Provides<NeedsOf<H>>,
{
    torture_with_state::<H>(pool, &(), messages, look).await
}

/// Like [`torture`], for handlers that take [`State`](handstamp_core::message::State).
///
/// # Errors
/// See [`torture`].
///
/// # Panics
/// See [`torture`].
pub async fn torture_with_state<H: Handler<Arguments: Arguments>>(
    pool: &Pool<DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    messages: &[Message],
    look: impl Look,
) -> Result<usize, TortureError> {
    assert!(
        H::OPTIONS.lease.is_none(),
        "{}: `torture` does not support `effect = lease(…)`, because external calls may be repeated",
        H::path()
    );
    let mut handler = Consumer::of::<H>(state);
    // A worker cannot detect all transaction-scoped state, so the batch runs without that protection.
    handler.allow_transaction_state();
    let ready = async {
        handstamp_inbox::migrate::migrate(pool).await?;
        consumers::register(pool, &handler.registration(None, &[])).await
    };
    ready.await.unwrap_or_else(|failure| panic!("failed to create the inbox tables: {failure}"));
    let mut runner = TrialRunner::<H, _> {
        handler,
        pool,
        look,
        trials: AtomicUsize::new(0),
        faults: Vec::new(),
        ends_transactions: false,
        is_misconfigured: false,
        unchanged: 0,
    };
    let (mut batches, mut singles) = (None, Some(Footprint::default()));
    for (index, message) in messages.iter().enumerate() {
        let is_repeatable = runner.run_uncommitted(index, message).await;
        if index == 0 && runner.faults.is_empty() {
            batches = batch::dry_run::<H>(&runner.handler, pool, messages).await.unwrap_or_else(|failure| {
                runner.ends_transactions = true;
                runner.faults.push(Fault { message: 0, trial: Trial::Batched, why: failure.to_string() });
                None
            });
        }
        // A handler that ends its transaction leaves the database in an unknown state.
        if runner.ends_transactions || runner.is_misconfigured {
            let is_untested = runner.is_misconfigured && runner.faults.len() == 1;
            let verdict = if is_untested { Verdict::Misconfigured } else { Verdict::Unsafe };
            return Err(TortureError { handler: H::path(), faults: runner.faults, verdict });
        }
        runner.handler.footprint().replace(singles.filter(|_| batches.is_some()));
        // The batch was the first run of the later messages.
        let batch_repeats = batches.as_ref().is_none_or(|[first, second]| first.changes == second.changes);
        runner.apply(index, message, is_repeatable && batch_repeats).await;
        singles = runner.handler.footprint().replace(None);
    }
    if let (Some(batches), Some(singles), []) = (batches, singles, &*runner.faults) {
        let why = batch::difference(&batches, &singles);
        runner.faults.extend(why.map(|why| Fault { message: 0, trial: Trial::Batched, why }));
    }
    for (index, message) in messages.iter().enumerate().rev() {
        runner.repeat(index, message, Trial::Backwards).await;
    }
    if !runner.faults.is_empty() {
        return Err(TortureError { handler: H::path(), faults: runner.faults, verdict: Verdict::Unsafe });
    }
    if runner.unchanged > 0 && runner.unchanged == messages.len() {
        let why = format!("the closure saw no change, and returned {:?}: {UNSEEN}", runner.look.look().await);
        let faults = vec![Fault { message: 0, trial: Trial::Applied, why }];
        return Err(TortureError { handler: H::path(), faults, verdict: Verdict::Unseen });
    }
    Ok(runner.trials.into_inner())
}

struct TrialRunner<'a, H: Handler<Arguments: Arguments>, L> {
    handler: Consumer<DatabaseOf<H>>,
    pool: &'a Pool<DatabaseOf<H>>,
    look: L,
    trials: AtomicUsize,
    faults: Vec<Fault>,
    /// Whether the handler commits or rolls back by itself.
    ends_transactions: bool,
    is_misconfigured: bool,
    /// How many messages were applied without a change, as a late cancellation may be.
    unchanged: usize,
}

impl<H: Handler<Arguments: Arguments>, L: Look> TrialRunner<'_, H, L> {
    /// Runs a message without committing: first to completion, then with cancellation at its await points. Returns whether
    /// a second complete run wrote as many rows as the first.
    async fn run_uncommitted(&mut self, index: usize, message: &Message) -> bool {
        let polls = AtomicUsize::new(0);
        let (true, first) = self.run_rolled_back(index, message, &polls).await else { return false };
        let awaits = polls.into_inner();
        for after in (0..awaits).step_by(awaits.div_ceil(MAX_CANCELLATIONS).max(1)) {
            if !self
                .run_uncommitted_trial(
                    index,
                    message,
                    Trial::CalledOff { after },
                    &AtomicUsize::new(0),
                    after,
                )
                .await
            {
                return false;
            }
        }
        first.is_some() && self.run_rolled_back(index, message, &AtomicUsize::new(0)).await == (true, first)
    }

    /// Runs a message to completion, and rolls it back. Returns whether it passed, and how many rows it wrote.
    async fn run_rolled_back(
        &mut self,
        index: usize,
        message: &Message,
        polls: &AtomicUsize,
    ) -> (bool, Option<i64>) {
        self.handler.footprint().replace(Some(Footprint { is_count: true, ..Footprint::default() }));
        let has_passed = self.run_uncommitted_trial(index, message, Trial::RolledBack, polls, NEVER).await;
        (has_passed, self.handler.footprint().replace(None).map(|footprint| footprint.changes))
    }

    /// Runs one trial that never commits. Returns whether it left the state unchanged.
    async fn run_uncommitted_trial(
        &mut self,
        index: usize,
        message: &Message,
        trial: Trial,
        polls: &AtomicUsize,
        cancel_after: usize,
    ) -> bool {
        let before = self.look.look().await;
        let result = self.run(message, Origin::replay(NO_DEAD_LETTER), polls, cancel_after).await;
        let after = self.look.look().await;
        let why = match result {
            Err(failure) if is_deliberate(failure.kind()) && before == after => return true,
            Err(failure) if is_deliberate(failure.kind()) => changed(&before, &after, EFFECT_REMAINED),
            Err(failure) => {
                self.ends_transactions = failure.kind() == FailureKind::TransactionEnded;
                self.is_misconfigured = is_misconfigured(&failure);
                failure.to_string()
            }
            Ok(disposition) => {
                format!(
                    "the handler was not called: {disposition:?}. Each message needs an event key of its own"
                )
            }
        };
        self.faults.push(Fault { message: index, trial, why });
        false
    }

    /// Delivers a new message twice concurrently.
    async fn apply(&mut self, index: usize, message: &Message, is_repeatable: bool) {
        let before = self.look.look().await;
        let never = [AtomicUsize::new(0), AtomicUsize::new(0)];
        let [one, other] = &never;
        let (one, other) = join(
            self.run(message, Origin::Direct, one, NEVER),
            self.run(message, Origin::Direct, other, NEVER),
        )
        .await;
        let after = self.look.look().await;
        let why = match (one, other) {
            (Err(failure), _) | (_, Err(failure)) => failure.to_string(),
            (Ok(one), Ok(other)) if ![one, other].contains(&Disposition::Applied) => {
                format!(
                    "the message was not applied: {one:?}, {other:?}. Each message must be valid and needs \
                     an event key of its own"
                )
            }
            _ if before == after && !is_repeatable => changed(&before, &after, NO_CHANGE),
            _ => {
                self.unchanged += usize::from(before == after);
                return self.repeat(index, message, Trial::Again).await;
            }
        };
        self.faults.push(Fault { message: index, trial: Trial::Applied, why });
    }

    /// Redelivers a message that has been applied.
    async fn repeat(&mut self, index: usize, message: &Message, trial: Trial) {
        let before = self.look.look().await;
        let result = self.run(message, Origin::Direct, &AtomicUsize::new(0), NEVER).await;
        let after = self.look.look().await;
        let why = match result {
            Err(failure) => failure.to_string(),
            Ok(_) if before != after && H::OPTIONS.upsert => changed(&before, &after, NOT_REPEATABLE),
            Ok(_) if before != after => changed(&before, &after, EFFECT_REMAINED),
            Ok(_) => return,
        };
        self.faults.push(Fault { message: index, trial, why });
    }

    /// Runs a message, cancelling it after `cancel_after` polls.
    async fn run(
        &self,
        message: &Message,
        origin: Origin,
        polls: &AtomicUsize,
        cancel_after: usize,
    ) -> Result<Disposition, Failure> {
        self.trials.fetch_add(1, Ordering::Relaxed);
        if H::OPTIONS.is_request && matches!(origin, Origin::Direct) {
            return self.respond(message).await;
        }
        let job = Batch { origin, ..Batch::direct() };
        let cancel = Box::pin(CancelAfter { polls, after: cancel_after });
        // Acquire the connection first: a cancelled acquire closes it, which would destroy an in-memory database.
        let connections = if cancel_after == NEVER {
            Connections::of(self.pool)
        } else {
            Connections::prepare(self.pool).await?
        };
        let result = self.handler.run(&connections, &[message], &job, cancel).await;
        connections.release();
        let done = result.map_err(|BatchFailure { failure, .. }| failure)?;
        Ok(done.dispositions.into_iter().next().unwrap_or(Disposition::Skipped))
    }

    /// Answers a request as an endpoint does.
    async fn respond(&self, message: &Message) -> Result<Disposition, Failure> {
        match requests::run(&self.handler, self.pool, message, pending(), drop).await? {
            RequestOutcome::Applied(_) => Ok(Disposition::Applied),
            RequestOutcome::Repeated(_) | RequestOutcome::InProgress => Ok(Disposition::Duplicate),
            other => {
                let (_, reply) = RequestOutcome::into_reply(Ok(other));
                let text =
                    format!("the request got {}: {}", reply.status, String::from_utf8_lossy(&reply.body));
                Err(Failure::new(FailureKind::Rejected, text))
            }
        }
    }
}

const EFFECT_REMAINED: &str = "the handler has a side effect that a rollback does not undo, such as using its own \
     connection or pool, calling another service or changing a static. Write through the connection that it \
     is given, and use `Inbox::publish`, `Inbox::submit` or `effect = lease(…)` for external effects";
const NO_CHANGE: &str = "the message was applied, but the closure saw no change: either it does not read the \
     data that the handler writes, or the handler keeps state outside the database";
const UNSEEN: &str = "add a message that changes something, and read all that the handler writes";
const NOT_REPEATABLE: &str =
    "`mode = upsert` requires a handler that is safe to repeat; remove the option to deduplicate by key";

fn changed(before: &impl Debug, after: &impl Debug, why: &str) -> String {
    format!("before {before:?}, after {after:?}: {why}")
}

/// Returns whether the inbox refused the handler, or something that the handler asked of it.
fn is_misconfigured(failure: &Failure) -> bool {
    let causes = std::iter::successors(Some(failure as &dyn Error), |&error| error.source());
    causes
        .filter_map(<dyn Error>::downcast_ref::<Failure>)
        .any(|cause| cause.kind() == FailureKind::Configuration)
}

/// Returns whether the trial caused this failure on purpose.
fn is_deliberate(kind: FailureKind) -> bool {
    matches!(kind, FailureKind::Superseded | FailureKind::Cancelled)
}

/// A future that completes once it has been polled more than `after` times.
struct CancelAfter<'a> {
    polls: &'a AtomicUsize,
    after: usize,
}

impl Future for CancelAfter<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        // No waker is needed: the future that this one races wakes the task.
        if self.polls.fetch_add(1, Ordering::Relaxed) >= self.after { Poll::Ready(()) } else { Poll::Pending }
    }
}
