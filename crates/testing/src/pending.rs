//! Runs follow-up work in the caller's task, one message at a time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use crate::advance::fire_due;
use crate::attempt::{AttemptEnd, OnJobFailure, attempt_job};
use crate::delivery::deliver;
use crate::inspect::outbox_rows;
use handstamp_core::record::KAFKA;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Consumer, Disposition};
use handstamp_inbox::db::hints::HintListener;
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::failure::{Failure, FailureKind, Reason};
use handstamp_inbox::outbox::admin::OutboxChange;
use handstamp_inbox::timers::declarations::{Declaration, declare};
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::{consumers, migrate, outbox, retention};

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

/// Implements `handstamp::testing::run_pending` and `run_with_retries`.
///
/// # Errors
/// As those functions.
pub async fn run_until_idle<DB: Store>(
    pool: &Pool<DB>,
    subscribers: &[Subscriber<DB>],
    on_failure: OnJobFailure,
    expected_parked: usize,
) -> Result<usize, Failure> {
    migrate::migrate(pool).await?;
    // While this lives, a submission does not warn that no worker runs the job.
    let names = subscribers.iter().map(|subscriber| subscriber.consumer.name()).collect();
    let _listener = HintListener::register(String::new(), 1, names, false);
    for Subscriber { consumer, .. } in subscribers {
        let id = consumers::register(pool, &consumer.registration(None, &[])).await?;
        handstamp_inbox::api::job_options::declare(pool, id, consumer.spec()).await?;
        handstamp_inbox::apply::declare_on_dead(pool, id, consumer.spec().on_dead.as_ref()).await?;
        retention::declare_option(pool, id, consumer.options().retention).await?;
        let own = Declaration::new(id, consumer.name(), consumer.options().schedule);
        declare(pool, &mut [own], Duration::ZERO).await?;
    }
    let open_letters = async || dead_letters::select(pool, &Selection::default(), u32::MAX).await;
    let earlier: BTreeSet<_> = open_letters().await?.iter().map(|letter| letter.id).collect();
    let mut run = PendingRun { pool, subscribers, on_failure, rounds: 0, messages: 0 };
    loop {
        let before = run.messages;
        fire_due(pool).await?;
        let has_retries = run.run_jobs().await?;
        if !run.deliver_events().await? && run.messages == before {
            break;
        }
        // A long `retry_for` takes many rounds, but is no endless chain.
        run.rounds += usize::from(!has_retries);
    }
    let mut parked = open_letters().await?;
    parked.retain(|letter| !earlier.contains(&letter.id));
    if parked.len() == expected_parked { Ok(run.messages) } else { Err(unexpected(&parked, expected_parked)) }
}

fn unexpected(parked: &[WaitingRow], expected: usize) -> Failure {
    let count = parked.len();
    let letters = parked
        .iter()
        .rev()
        .map(|letter| format!("\n- `{}`, {}: {}", letter.consumer, letter.reason, letter.error));
    let text = format!(
        "the run left {count} new dead letters instead of {expected}; if that is right, add `.expect_parked({count})`{}",
        letters.collect::<String>()
    );
    Failure::new(FailureKind::Rejected, text)
}

struct PendingRun<'a, DB: Store> {
    pool: &'a Pool<DB>,
    subscribers: &'a [Subscriber<DB>],
    on_failure: OnJobFailure,
    rounds: usize,
    messages: usize,
}

impl<DB: Store> PendingRun<'_, DB> {
    /// Makes one attempt at each job that may run. Returns whether any will be retried.
    async fn run_jobs(&mut self) -> Result<bool, Failure> {
        let stored = Selection { reason: Some(Reason::Stored.as_str().to_owned()), ..Selection::default() };
        let mut letters = dead_letters::select(self.pool, &stored, u32::MAX).await?;
        letters.extend(dead_letters::select(self.pool, &Selection::default(), u32::MAX).await?);
        letters.sort_unstable_by_key(|letter| letter.id);
        let (mut blocked, mut has_retries) = (BTreeSet::new(), false);
        for letter in &letters {
            let key = letter.order_key.as_ref().map(|key| (&letter.consumer, key));
            let may_run = self.is_ready(letter) && key.is_none_or(|key| !blocked.contains(&key));
            let owner =
                self.subscribers.iter().find(|subscriber| subscriber.consumer.name() == letter.consumer);
            if let Some(Subscriber { consumer, .. }) = owner.filter(|_| may_run) {
                self.count(consumer.name())?;
                match attempt_job(self.pool, consumer, letter, self.on_failure).await? {
                    AttemptEnd::Closed => continue,
                    AttemptEnd::Retrying => has_retries = true,
                    AttemptEnd::Waiting => {}
                }
            }
            blocked.extend(key);
        }
        Ok(has_retries)
    }

    fn is_ready(&self, row: &WaitingRow) -> bool {
        if row.is_job() {
            row.is_due || !row.keeps_its_row()
        } else if row.reason == Reason::Stored.as_str() {
            row.is_due
        } else {
            self.on_failure == OnJobFailure::Retry
                && row.began_as_job()
                && (row.is_due || row.retry_at().is_some())
        }
    }

    /// Returns whether it has delivered any.
    async fn deliver_events(&mut self) -> Result<bool, Failure> {
        let mut has_delivered = false;
        for (id, event) in outbox_rows(self.pool).await? {
            let reads = |subscriber: &&Subscriber<DB>| {
                event.destination == KAFKA && subscriber.topics.iter().any(|topic| **topic == *event.topic)
            };
            let readers: Vec<_> = self.subscribers.iter().filter(reads).collect();
            for Subscriber { consumer, .. } in &readers {
                let disposition =
                    deliver(self.pool, consumer, (&event.topic, &event.message), self.on_failure).await?;
                // A stored event counts when it runs.
                if disposition != Some(Disposition::Stored) {
                    self.count(consumer.name())?;
                }
            }
            if !readers.is_empty() {
                outbox::admin::change(self.pool, OutboxChange::Drop, &[id]).await?;
                has_delivered = true;
            }
        }
        Ok(has_delivered)
    }

    fn count(&mut self, consumer: &str) -> Result<(), Failure> {
        if self.rounds >= MAX_ROUNDS || self.messages == MAX_MESSAGES {
            let text = format!(
                "the test kit stopped after {} messages in {} rounds, and `{consumer}` still has work; look for \
                 handlers that cause each other's jobs or events endlessly, and give a recurring timer a delay",
                self.messages, self.rounds
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        self.messages += 1;
        Ok(())
    }
}
