//! Finds the dead letters that no worker will run by itself, and schedules those that waited for another build.

use sqlx::Pool;

use super::crashes;
use crate::db::{ConsumerId, Fragments, Timed as _, acquire, executable, expand, seconds, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::job_state::{DOUBT, JOB_STATE};
use crate::waiting::transitions::{self, HOLDS};
use handstamp_flow::{Build, BuildCrash, CrashTrial, MAX_RELEASE_AGE};

const STEP: &str = "reading the dead letters";
/// The most dead letters that one statement schedules.
const PAGE: usize = 5_000;

/// Conditions on the row `d`.
const UNATTENDED: Fragments = &[
    // The condition of the index `dead_letters_unretried`.
    (
        "is_unattended",
        "d.replay_at IS NULL AND d.closed_at IS NULL AND (d.reason = 'failed' OR d.failed_build IS NOT NULL
         OR d.order_key IS NOT NULL AND (d.reason <> 'blocked' OR d.replay_error = 'stopped by an operator'))",
    ),
    (
        "may_release",
        "{is_unattended} AND d.consumer = :consumer AND d.parked_at > {now + :age::int4}
         AND (d.failed_build IS NOT NULL AND d.reason IN ('decode', 'filter', 'tombstone', 'crashed') AND d.overtaken = 0
              AND d.failure_job IS NULL AND NOT {may_take_key} AND NOT coalesce({is_stopped}, false)
              AND NOT {is_in_doubt}) IS TRUE",
    ),
];

/// A consumer's dead letters that need a person.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unattended {
    /// Those that hold a key, wait for a deploy, or have no retry left. At most 100,000 are counted.
    pub letters: u64,
    /// The oldest that holds a key.
    pub holder: Option<i64>,
}

/// Counts a consumer's dead letters that need a person. A failure job has five minutes to release its job's key.
pub async fn count<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Unattended, Failure> {
    let (letters, holder): (i64, Option<i64>) = sql(expand!(
        "SELECT count(*) FILTER (WHERE reason = 'failed' OR is_overdue), min(id) FILTER (WHERE holds AND is_overdue)
         FROM (SELECT id, reason, order_key IS NOT NULL AS holds,
                      failure_job IS NULL OR order_key IS NOT NULL AND parked_at < {now + $2::int4} AS is_overdue
               FROM handstamp.dead_letters d {indexed dead_letters_unretried}
               WHERE consumer = $1 AND {is_unattended} ORDER BY parked_at LIMIT 100000) AS unattended",
        UNATTENDED
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(-300)
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await?;
    Ok(Unattended { letters: letters.unsigned_abs(), holder })
}

/// Schedules the dead letters that no running build has failed on, and returns their number. Closing each then queues the next
/// of its key. `trial` keeps the `crashed` dead letter that was released alone, and `workers` reads the running workers' builds.
pub async fn release<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    trial: &mut Option<i64>,
    workers: impl Future<Output = Result<Vec<Option<Build>>, Failure>>,
) -> Result<usize, Failure> {
    let age = -seconds(MAX_RELEASE_AGE.into());
    // The build that parks a `crashed` message need not be the one that crashed, so `crashes` has those.
    let letters: Vec<(i64, bool, i64, i64)> = sql(expand!(
        "-- :consumer, :age
         SELECT d.id, d.reason = 'crashed', d.failed_build, {unix d.parked_at}
         FROM handstamp.dead_letters d {indexed dead_letters_unretried} WHERE {may_release} ORDER BY d.parked_at LIMIT 100000",
        UNATTENDED,
        HOLDS,
        DOUBT,
        JOB_STATE
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(age)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await?;
    if letters.is_empty() {
        *trial = None;
        return Ok(0);
    }
    let own = Some(executable::current().await);
    let fleet: Vec<_> = workers.await?.into_iter().chain([own]).collect();
    let (mut crashed, mut unread): (Vec<_>, Vec<_>) = letters.into_iter().partition(|letter| letter.1);
    unread.retain(|letter| Build(letter.2).is_replaced(&fleet));
    unread.truncate(PAGE);
    if !crashed.is_empty() {
        let (state, all) = crashes::trial(pool, consumer, *trial).await?;
        crashed.retain(|letter| BuildCrash::spares(&all, letter.3, &fleet));
        // An older one may crash every build.
        crashed.reverse();
        crashed.truncate(state.quota().min(PAGE));
        if state != CrashTrial::Running {
            *trial = crashed.first().map(|letter| letter.0).filter(|_| state == CrashTrial::Open);
        }
    }
    let ids: Vec<_> = unread.iter().chain(&crashed).map(|letter| letter.0).collect();
    if ids.is_empty() {
        return Ok(0);
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let locked: Vec<i64> = sql(expand!(
        "-- :consumer, :age, :ids
         SELECT id FROM handstamp.dead_letters d WHERE id {in :ids} AND {may_release} {FOR UPDATE SKIP LOCKED}",
        UNATTENDED,
        HOLDS,
        DOUBT,
        JOB_STATE
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(age)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    transitions::schedule_released::<DB>(connection, &locked).await?;
    transaction.commit().await.map(|()| locked.len())
}
