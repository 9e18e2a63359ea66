//! Samples the messages that wait in the database, for lag and health.

use sqlx::Pool;

use super::blockers::BLOCKS;
use super::may_run::MAY_RUN;
use crate::db::{
    ConsumerId, Dialect, Fragments, FromRow, Row, Timed as _, acquire, expand, prepare_search, sql,
};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_flow::Millis;
use handstamp_flow::health::{BacklogSample, DueWork, MAX_COUNTED, MIN_OBSTRUCTED};

/// One consumer's waiting messages. Ages are in seconds, by the database's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingMessages {
    pub backlog: BacklogSample,
    /// The age of the oldest one.
    pub age: Option<i64>,
    /// The longest time for which a runnable one has been due.
    pub due_for: Option<i64>,
    /// The age of the oldest message that waits for an earlier version.
    pub gap_age: Option<i64>,
    /// The oldest dead letter that blocks any of them.
    pub blocker: Option<i64>,
    /// Whether a broker's messages that wait for a retry are alone enough to obstruct the consumer.
    pub is_broker_obstructed: bool,
    /// Whether any of the obstructed messages has no message key, and so waits for an unrelated one.
    pub is_keyless_obstructed: bool,
}

impl FromRow for WaitingMessages {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let count = |name| row.get(name).map(i64::unsigned_abs);
        let due = row.get::<Option<i64>>("first_due")?.zip(row.get("failures")?);
        Ok(Self {
            backlog: BacklogSample {
                waiting: count("waiting")?,
                newest: row.get("newest")?,
                obstructed: count("obstructed")?,
                obstructed_within: row
                    .get::<Option<i64>>("obstructed_within")?
                    .map(|age| Millis(age.max(0).unsigned_abs() * 1_000)),
                draining: count("draining")?,
                due: due.map(|(first, failures)| DueWork { first, failures }),
                is_leased: count("leased")? > 0,
            },
            age: row.get("age")?,
            due_for: row.get("due_for")?,
            gap_age: row.get("gap_age")?,
            blocker: row.get("blocker")?,
            is_broker_obstructed: count("obstructed_from_brokers")? >= MIN_OBSTRUCTED,
            is_keyless_obstructed: count("obstructed_without_key")? > 0,
        })
    }
}

/// Samples a consumer's waiting messages. It reads at most twice [`MAX_COUNTED`] rows from each of three indexes.
pub async fn sample<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<WaitingMessages, Failure> {
    let timed_out = |_| Failure::new(FailureKind::Environment, "sampling waiting messages timed out");
    tokio::time::timeout(HOUSEKEEPING, read(pool, consumer)).await.map_err(timed_out)?
}

const SAMPLE: Fragments = &[
    (
        "columns",
        "id, order_key, reason, parked_at, replay_at, closed_at, taken, attempts, replays, turn, partition, unit, source,
         coalesce(length(message_key), 0) = 0 AS is_keyless",
    ),
    ("first_id", "first_id"),
];

async fn read<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<WaitingMessages, Failure> {
    let step = "sampling waiting messages";
    let failed = |error| Failure::environment(step, error);
    let mut transaction = begin_reading(pool).await.map_err(failed)?;
    let connection = &mut *transaction;
    prepare_search::<DB>(connection).timed::<DB>(step).await?;
    let sample = sql(expand!(
        "-- :consumer, :limit, :tolerated
         WITH waiting AS (
            SELECT * FROM (SELECT {columns} FROM handstamp.dead_letters
                           WHERE consumer BETWEEN :consumer AND :consumer AND replay_at IS NOT NULL AND closed_at IS NULL
                           ORDER BY consumer, id LIMIT :limit) AS scheduled
            UNION ALL
            SELECT * FROM (SELECT {columns} FROM handstamp.dead_letters
                           WHERE consumer = :consumer AND order_key IS NOT NULL AND closed_at IS NULL
                           ORDER BY order_key, id LIMIT :limit) AS ordered
            WHERE replay_at IS NULL AND reason = 'blocked'
        ), early AS (
            SELECT parked_at, replay_at FROM handstamp.dead_letters
            WHERE consumer = :consumer AND reason = 'early' AND closed_at IS NULL LIMIT :limit
        ), looked_up AS MATERIALIZED (
            SELECT *, CASE WHEN order_key IS NOT NULL AND id = min(id) OVER (PARTITION BY order_key)
                           THEN {first_of_key w.order_key, 0} END AS found
            FROM waiting w
        ), placed AS (
            SELECT *, max(found) OVER by_key AS first_id,
                   max((SELECT CASE WHEN ({is_due} OR {is_taken})
                                         AND (d.reason = 'blocked' OR d.reason = 'stored' AND d.attempts = 0) THEN 1 ELSE 0 END
                        FROM handstamp.dead_letters d WHERE d.id = found)) OVER by_key = 1 AS is_flowing,
                   max((SELECT CASE WHEN d.replay_at IS NULL THEN 0 ELSE 1 END
                        FROM handstamp.dead_letters d WHERE d.id = found)) OVER by_key = 1 AS is_attended
            FROM looked_up WINDOW by_key AS (PARTITION BY order_key)
        ), held AS MATERIALIZED (
            SELECT *, {may_run} AS may_run, {is_taken} AS is_taken,
                   id <> first_id AND NOT is_flowing AS is_obstructed
            FROM placed d
        )
        SELECT count(*) AS waiting, (SELECT id FROM handstamp.dead_letters ORDER BY id DESC LIMIT 1) AS newest,
               count(*) FILTER (WHERE is_obstructed) AS obstructed,
               (SELECT {unix {now} - parked_at} FROM held WHERE is_obstructed ORDER BY id DESC LIMIT 1 OFFSET :tolerated)
                   AS obstructed_within,
               count(*) FILTER (WHERE is_obstructed AND is_attended AND coalesce(source, '') <> 'apply') AS obstructed_from_brokers,
               count(*) FILTER (WHERE is_obstructed AND is_keyless AND reason = 'blocked') AS obstructed_without_key,
               (SELECT min(k.first_id) FROM (SELECT DISTINCT first_id FROM held WHERE is_obstructed) AS k
                WHERE {blocks k.first_id}) AS blocker,
               count(*) FILTER (WHERE reason = 'blocked' AND is_flowing) AS draining,
               count(*) FILTER (WHERE is_taken) AS leased,
               min(id) FILTER (WHERE may_run OR is_taken) AS first_due,
               sum(attempts + replays) FILTER (WHERE may_run OR is_taken) AS failures,
               {unix {now} - min(parked_at)} AS age,
               {unix {now} - min(replay_at) FILTER (WHERE may_run)} AS due_for,
               (SELECT {unix {now} - min(parked_at)} FROM early WHERE replay_at IS NULL) AS gap_age
        FROM held",
        MAY_RUN,
        BLOCKS,
        SAMPLE
    ))
    .bind(consumer.0)
    .bind(2 * MAX_COUNTED.cast_signed())
    .bind(MIN_OBSTRUCTED.cast_signed() - 1)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    transaction.commit().await.map_err(failed).map(|()| sample)
}

/// Returns whether a row of `dead_letters` exists and is open.
pub async fn is_open<DB: TransactionStore>(pool: &Pool<DB>, letter: i64) -> Result<bool, Failure> {
    let is_open: Option<bool> = sql("SELECT closed_at IS NULL FROM handstamp.dead_letters WHERE id = $1")
        .bind(letter)
        .fetch_optional(&mut *acquire(pool).await?)
        .timed::<DB>("reading the dead letters")
        .await?;
    Ok(is_open == Some(true))
}

/// A consumer's backlog of stored messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The number of messages, capped at 100,000.
    pub messages: i64,
    /// When the oldest was stored, in Unix seconds.
    pub oldest: Option<i64>,
}

/// Returns a consumer's backlog of stored messages.
pub async fn stored<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<Waiting, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let (connection, step) = (transaction.connection(), "counting stored messages");
    prepare_search::<DB>(connection).timed::<DB>(step).await?;
    let (messages, oldest) = sql("
        SELECT count(*), {unix min(parked_at)}
        FROM (SELECT parked_at FROM handstamp.dead_letters
              WHERE consumer BETWEEN $1 AND $1 AND reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL
              ORDER BY consumer, id LIMIT 100000) AS stored")
    .bind(consumer.0)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    transaction.commit().await.map(|()| Waiting { messages, oldest })
}
