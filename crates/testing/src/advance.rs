use std::sync::Arc;
use std::time::{Duration, SystemTime};

use sqlx::Pool;

use handstamp_core::source::Terms;
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::api::{DatabaseOf, Store};
use handstamp_inbox::consumers::pruning::LogEnd;
use handstamp_inbox::consumers::queues::{self, QueueReport};
use handstamp_inbox::consumers::{self, progress};
use handstamp_inbox::db;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::retention::{SweepLease, Window, declare, sweep};
use handstamp_inbox::timers;
use handstamp_inbox::timers::schedules::{self, Unreadable};
use handstamp_inbox::transaction::{HOUSEKEEPING, SharedConnection, Transaction};

/// Simulates the passage of time for a handler's consumer.
///
/// Ages its keys by `duration`, then prunes those older than its `retention`, as a fully caught-up worker would. Returns
/// the number of keys pruned.
///
/// It also acts as [`advance_timers`] on the timers of its jobs, and of the events that it scheduled.
///
/// ```
/// # {
/// use std::time::Duration;
/// use handstamp::testing::advance;
/// use handstamp::{BoxError, Disposition, Message, apply, idempotent};
/// use sqlx::{SqliteConnection, SqlitePool};
///
/// #[idempotent(consumer = "audit", key = header("event_id"), retention = "14 days", on_late = apply)]
/// async fn audit(_: &mut SqliteConnection) -> sqlx::Result<()> { Ok(()) }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), BoxError> {
/// let pool = SqlitePool::connect("sqlite::memory:").await?;
/// handstamp::migrate(&pool).await?;
/// let event = Message::builder().header("event_id", "evt-1").build();
/// let week = Duration::from_secs(7 * 86_400);
/// assert_eq!(apply::<audit>(&pool, &event).await?, Disposition::Applied);
/// assert_eq!(advance::<audit>(&pool, week).await?, 0);
/// assert_eq!(apply::<audit>(&pool, &event).await?, Disposition::Duplicate);
/// assert_eq!(advance::<audit>(&pool, week * 2).await?, 1);
/// assert_eq!(apply::<audit>(&pool, &event).await?, Disposition::Applied, "the key was pruned");
/// # Ok(()) }
/// # main().unwrap(); }
/// ```
///
/// With `inbox = by_day`, each key contains its own timestamp, which this function does not change.
///
/// # Errors
/// Returns `Configuration` if the consumer has not run yet or a worker is pruning its keys, and `Environment` or
/// `CommitUnknown` if the database fails.
pub async fn advance<H: Handler>(pool: &Pool<DatabaseOf<H>>, duration: Duration) -> Result<u64, Failure> {
    let consumer = age(pool, H::CONSUMER, duration).await?;
    timers::backdate(pool, Some(consumer), duration).await?;
    fire_due(pool).await?;
    let Some(window) = H::OPTIONS.retention.map(Window::new).transpose()? else { return Ok(0) };
    declare(pool, consumer, Some(window)).await?;
    let lease = SweepLease::take(pool, consumer, &Arc::from("handstamp::testing::advance"), true).await?;
    let lease = lease.map_err(|_| {
        Failure::new(FailureKind::Configuration, "a worker is pruning keys at the same time: stop it first")
    })?;
    let progress = progress::list(pool).await?.into_iter().filter(|listed| listed.consumer == H::CONSUMER);
    let read =
        progress.map(|listed| LogEnd { end: listed.progress.next, partition: listed.progress.partition });
    lease.mark(&read.collect::<Vec<_>>()).await?;
    for queue in queues::list(pool, consumer).await? {
        let mut terms = Terms::default();
        (terms.group, terms.server) = (queue.group, queue.server.unwrap_or_default());
        let (source, done_until) = (&queue.source, Some(SystemTime::now()));
        queues::report(
            &SharedConnection::new(pool),
            QueueReport {
                consumer,
                source,
                terms: &terms,
                done_until,
                backlog: None,
                previous: None,
                server_run: None,
                is_active: false,
            },
        )
        .await?;
    }
    let report = if H::OPTIONS.by_day {
        match lease.begin_days(H::CONSUMER, Some(window), None).await? {
            Some(pass) => pass.finish().await?,
            None => None,
        }
    } else {
        match lease.begin(Some(window), None).await? {
            Some(pass) => pass.finish(false).await?,
            None => None,
        }
    };
    Ok(report.map_or(0, |report| report.deleted))
}

/// Brings every timer forward by `duration`, fires those that are then due, and returns their number.
///
/// A fired timer is a waiting job or an event in the outbox, which `run_pending` processes. The clocks do not change.
/// A schedule submits one job, as after downtime. If its handler takes `Period`, `run_pending` then runs the other due periods.
///
/// # Errors
/// Fails if the database does.
pub async fn advance_timers<DB: Store>(pool: &Pool<DB>, duration: Duration) -> Result<usize, Failure> {
    timers::backdate(pool, None, duration).await?;
    fire_due(pool).await
}

pub(crate) async fn fire_due<DB: Store>(pool: &Pool<DB>) -> Result<usize, Failure> {
    let mut total = 0;
    loop {
        match timers::fire(pool, 0).await?.len() {
            0 => break,
            fired => total += fired,
        }
    }
    let mut unreadable = Unreadable::new();
    for consumer in consumers::list(pool).await? {
        loop {
            let fired = schedules::fire(pool, consumer.id, 0, true, &mut unreadable).await?;
            total += fired.jobs;
            if !fired.has_more {
                break;
            }
        }
    }
    unreadable
        .into_values()
        .next()
        .map_or(Ok(total), |error| Err(Failure::new(FailureKind::Configuration, error)))
}

async fn age<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    duration: Duration,
) -> Result<db::ConsumerId, Failure> {
    let seconds = i32::try_from(duration.as_secs()).unwrap_or(i32::MAX);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let consumer = db::consumer::find::<DB>(transaction.connection(), consumer).await?.id;
    sweep::backdate::<DB>(transaction.connection(), consumer, seconds).await?;
    transaction.commit().await?;
    Ok(consumer)
}
