//! Runs follow-up work in the caller's task, one message at a time.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use crate::advance::fire_due;
use crate::inspect::outbox_rows;
use handstamp_core::record::KAFKA;
use handstamp_inbox::api::Store;
use handstamp_inbox::api::handler::OnFailure;
use handstamp_inbox::apply::{Batch, BatchFailure, Consumer, Origin};
use handstamp_inbox::calls;
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::failure::{Failure, FailureKind, Reason, report};
use handstamp_inbox::outbox::admin::OutboxChange;
use handstamp_inbox::timers::declarations::{Declaration, declare};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::{WaitingRow, transitions};
use handstamp_inbox::{consumers, migrate, outbox, retention, timers};

/// Ends a chain in which each message causes the next, within seconds.
const MAX_ROUNDS: usize = 200;
/// Ends a chain that branches, whose rounds grow exponentially.
const MAX_MESSAGES: usize = 10_000;

/// A worker's handler.
pub struct Subscriber<DB: Store> {
    /// The handler, bound to its state.
    pub consumer: Arc<Consumer<DB>>,
    /// The Kafka topics that it names.
    pub topics: Vec<Arc<str>>,
}

/// Implements `handstamp::testing::run_pending`.
///
/// # Errors
/// As that function.
pub async fn run_until_idle<DB: Store>(
    pool: &Pool<DB>,
    subscribers: &[Subscriber<DB>],
) -> Result<usize, Failure> {
    migrate::migrate(pool).await?;
    for Subscriber { consumer, .. } in subscribers {
        let id = consumers::register(pool, &consumer.registration(None, &[])).await?;
        consumers::declare_job_order(pool, id, consumer.spec().options.order).await?;
        retention::declare_option(pool, id, consumer.options().retention).await?;
        let own = Declaration::new(id, consumer.name(), consumer.options().schedule);
        declare(pool, &mut [own], Duration::ZERO).await?;
    }
    let mut run = PendingRun { pool, subscribers, rounds: 0, messages: 0 };
    loop {
        let before = run.messages;
        fire_due(pool).await?;
        run.run_jobs().await?;
        run.deliver_events().await?;
        if run.messages == before {
            return Ok(run.messages);
        }
        run.rounds += 1;
    }
}

struct PendingRun<'a, DB: Store> {
    pool: &'a Pool<DB>,
    subscribers: &'a [Subscriber<DB>],
    rounds: usize,
    messages: usize,
}

impl<DB: Store> PendingRun<'_, DB> {
    async fn run_jobs(&mut self) -> Result<(), Failure> {
        let stored = Selection { reason: Some(Reason::Stored.as_str().to_owned()), ..Selection::default() };
        let mut letters = dead_letters::select(self.pool, &stored, u32::MAX).await?;
        letters.extend(dead_letters::select(self.pool, &Selection::default(), u32::MAX).await?);
        letters.sort_unstable_by_key(|letter| letter.id);
        let mut blocked = BTreeSet::new();
        for letter in &letters {
            let key = letter.order_key.as_ref().map(|key| (&letter.consumer, key));
            // A key's job that was postponed stays in its place.
            let may_run = letter.is_job() && key.is_none_or(|key| letter.is_due && !blocked.contains(&key));
            let owner =
                self.subscribers.iter().find(|subscriber| subscriber.consumer.name() == letter.consumer);
            if let Some(Subscriber { consumer, .. }) = owner.filter(|_| may_run) {
                self.count(consumer.name())?;
                if run_job(self.pool, consumer, letter).await? {
                    continue;
                }
            }
            blocked.extend(key);
        }
        Ok(())
    }

    async fn deliver_events(&mut self) -> Result<(), Failure> {
        for (id, event) in outbox_rows(self.pool).await? {
            let before = self.messages;
            for Subscriber { consumer, topics } in self.subscribers {
                if event.destination == KAFKA && topics.iter().any(|topic| **topic == *event.topic) {
                    self.count(consumer.name())?;
                    consumer
                        .apply(&Connections::of(self.pool), &event.message)
                        .await
                        .map_err(|failed| failed.failure)?;
                }
            }
            if self.messages > before {
                outbox::admin::change(self.pool, OutboxChange::Drop, &[id]).await?;
            }
        }
        Ok(())
    }

    fn count(&mut self, consumer: &str) -> Result<(), Failure> {
        if self.rounds == MAX_ROUNDS || self.messages == MAX_MESSAGES {
            let text = format!(
                "`run_pending` stopped after {} messages in {} rounds, and `{consumer}` still has work; look for \
                 handlers that cause each other's jobs or events endlessly, and give a recurring timer a delay",
                self.messages, self.rounds
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        self.messages += 1;
        Ok(())
    }
}

/// Returns whether the job has finished.
async fn run_job<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer<DB>,
    letter: &WaitingRow,
) -> Result<bool, Failure> {
    let attempt = letter.attempts.unsigned_abs() + 1;
    let batch = Batch { attempt, origin: Origin::replay(letter.id), ..Batch::direct() };
    let result =
        consumer.run(&Connections::of(pool), &[&letter.message()], &batch, Box::pin(pending())).await;
    let Err(BatchFailure { failure, .. }) = result else { return Ok(true) };
    if let Some(delay) = failure.postponed_for() {
        timers::postpone(pool, letter, delay).await.map(|()| false)
    } else if failure.kind() == FailureKind::Rejected && consumer.options().on_failure == OnFailure::Park {
        let (reason, error) = (failure.reason().unwrap_or(Reason::Rejected), report(&failure));
        let doubt = calls::doubt_of_row(pool, letter.id, reason, &error).await?;
        let (reason, error) = doubt.map_or((reason, error), |error| (Reason::Unknown, error));
        transitions::mark_dead(pool, letter.id, reason, &error, attempt, None, true).await.map(|()| false)
    } else {
        Err(failure)
    }
}
