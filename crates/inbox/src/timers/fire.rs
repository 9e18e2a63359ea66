//! Moves due timers to the jobs or the outbox.

use sqlx::Pool;

use crate::db::{
    ConsumerId, Dialect, Fragments, FromRow, Row, SqlxSession, Timed as _, expand, prepare_search, sql,
};
use crate::failure::Failure;
use crate::jobs::submit::{NewJob, NewJobs};
use crate::outbox::publish::{self, EventOrigin};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::message::Headers;
use handstamp_core::record::NewEvent;

/// The limits of one transaction. A handler that cancels one of its timers waits for it.
pub(super) const MAX_TIMERS: i64 = 200;
pub(super) const MAX_BYTES: i64 = 4 << 20;
/// Ends a search that keeps meeting the batches of other processes.
const MAX_BLOCKED: usize = 2_000;
const STEP: &str = "firing timers";

/// The database's time, and the due time of the first timer that has reached it, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct DueTimers {
    pub now: i64,
    pub oldest: Option<i64>,
}

/// Finds the first timer that became due at `from` or later. It only reads, and also sees a locked timer.
pub async fn oldest_due<DB: TransactionStore>(pool: &Pool<DB>, from: i64) -> Result<DueTimers, Failure> {
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        prepare_search::<DB>(&mut transaction).await?;
        let (now, oldest) = sql("
            SELECT {unix_ms}, (SELECT due_ms FROM handstamp.timers WHERE due_ms BETWEEN $1 AND {unix_ms}
                               ORDER BY due_ms LIMIT 1)")
        .bind(from)
        .fetch_one(&mut *transaction)
        .await?;
        transaction.commit().await.map(|()| DueTimers { now, oldest })
    };
    read.timed_by(HOUSEKEEPING, "reading timers").await
}

/// Fires a batch of the timers that became due at `from` or later, oldest first, and some of every other recipient and key.
/// Returns their due times.
pub async fn fire<DB: TransactionStore>(pool: &Pool<DB>, from: i64) -> Result<Vec<i64>, Failure> {
    let mut blocked = Vec::new();
    let (mut transaction, timers) = loop {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let known = blocked.len();
        let timers = take::<DB>(transaction.connection(), from, &mut blocked).timed::<DB>(STEP).await?;
        if !timers.is_empty() || blocked.len() == known || blocked.len() > MAX_BLOCKED {
            break (transaction, timers);
        }
        // The whole batch must wait. Leave it to the process that has its predecessors, and search for other keys.
        transaction.commit().await?;
    };
    let session = &mut SqlxSession::<DB>(transaction.connection());
    let (due, mut jobs) = (timers.iter().map(|timer| timer.order.0).collect(), NewJobs::default());
    for TimerRow { name, consumer, destination, publisher, cluster, attempts, event, .. } in timers {
        if let Some(consumer) = consumer {
            jobs.push(
                consumer,
                NewJob::new(event, attempts)
                    .map_err(|error| Failure::environment(STEP, error))?
                    .named(&name.unwrap_or_default()),
            );
        } else {
            let origin = EventOrigin { consumer: publisher, cluster: cluster.as_deref() };
            publish::publish(session, origin, &destination, &event).timed::<DB>(STEP).await?;
        }
    }
    jobs.insert_promptly::<DB>(transaction.connection()).timed::<DB>(STEP).await?;
    transaction.commit().await?;
    Ok(due)
}

/// A *group* is a consumer or a topic, and those of its tenants or keys that have one hash, which is the column `turn`.
const DUE: Fragments = &[
    ("summary", "t.id, coalesce(length(t.payload), 0)::int8 + length(t.headers), t.message_key IS NOT NULL"),
    // A timer whose consumer was deleted by hand stays, and is reported as overdue.
    (
        "may_fire",
        "(t.consumer = 0 OR t.consumer IN (SELECT id FROM handstamp.consumers)) AND
         (t.message_key IS NULL OR t.message_key NOT IN (SELECT message_key FROM handstamp.timers WHERE id {in :blocked}))",
    ),
    // Locks the first due timers `t` in the group of the timer `f`.
    (
        "from_group",
        "FROM handstamp.timers t {indexed timers_turn}
         WHERE t.turn >= 0 AND (t.consumer, t.destination, t.topic, t.turn) = (f.consumer, f.destination, f.topic, f.turn)
           AND t.due_ms + 0 BETWEEN :from AND {unix_ms} AND {may_fire}
         ORDER BY t.due_ms + 0, t.id LIMIT :limit {FOR UPDATE SKIP LOCKED}",
    ),
];

const LOCK_OLDEST: &str = "
    -- :from, :limit, :blocked
    SELECT {summary} FROM handstamp.timers t {indexed timers_due}
    WHERE t.due_ms BETWEEN :from AND {unix_ms} AND {may_fire}
    ORDER BY t.due_ms, t.id LIMIT :limit {FOR UPDATE SKIP LOCKED}";

/// Selects the first timer of each group, if it is due.
const DUE_GROUPS: &str = "
    WITH RECURSIVE firsts (id) AS (
        SELECT (SELECT id FROM handstamp.timers WHERE turn >= 0 ORDER BY consumer, destination, topic, turn, due_ms + 0, id LIMIT 1)
        UNION ALL
        SELECT (SELECT (SELECT next.id FROM handstamp.timers next {indexed timers_turn}
                        WHERE next.turn >= 0
                          AND (next.consumer, next.destination, next.topic, next.turn) >= ({recipient}, t.turn + 1)
                        ORDER BY next.consumer, next.destination, next.topic, next.turn, next.due_ms + 0, next.id LIMIT 1)
                FROM handstamp.timers t WHERE t.id = firsts.id)
        FROM firsts WHERE id IS NOT NULL
    )
    SELECT id FROM firsts WHERE (SELECT due_ms FROM handstamp.timers t WHERE t.id = firsts.id) <= {unix_ms}";

const LOCK_IN_GROUPS: &str = "
    -- :from, :limit, :blocked, :firsts
    SELECT next.* FROM handstamp.timers f, LATERAL (SELECT {summary} {from_group}) AS next WHERE f.id = ANY (:firsts)";
const LOCK_IN_GROUPS_ON_SQLITE: &str = "
    -- :from, :limit, :blocked, :firsts
    SELECT next.id, coalesce(length(next.payload), 0) + length(next.headers), next.message_key IS NOT NULL
    FROM handstamp.timers f CROSS JOIN handstamp.timers next ON next.id IN (SELECT t.id {from_group})
    WHERE f.id {in :firsts}";

/// Selects those of the timers `$1` that follow another with their recipient and key. That one is being fired or cancelled by
/// another transaction, or it committed after the search had passed it.
const OUT_OF_ORDER: &str = "
    WITH batch AS MATERIALIZED (
        SELECT id, due_ms, consumer, destination, topic, message_key FROM handstamp.timers WHERE id {in $1}
    ), others AS MATERIALIZED (
        SELECT (SELECT t.id FROM handstamp.timers t
                WHERE substr(t.message_key, 1, 256) = substr(k.message_key, 1, 256) AND t.due_ms <= k.last_ms
                  AND t.message_key = k.message_key AND t.topic = k.topic AND t.destination = k.destination
                  AND t.consumer = k.consumer
                  AND NOT t.id {in $1}
                ORDER BY t.due_ms, t.id LIMIT 1) AS id
        FROM (SELECT consumer, destination, topic, message_key, max(due_ms) AS last_ms FROM batch
              WHERE message_key IS NOT NULL GROUP BY consumer, destination, topic, message_key) AS k
    )
    SELECT b.id FROM others o CROSS JOIN handstamp.timers t CROSS JOIN batch b
    WHERE t.id = o.id AND (b.consumer, b.destination, b.topic, b.message_key) = (t.consumer, t.destination, t.topic, t.message_key)
      AND (t.due_ms, t.id) < (b.due_ms, b.id)";

const DELETE: &str = "
    DELETE FROM handstamp.timers WHERE id {in $1}
    RETURNING id, name, due_ms, publisher, attempts, destination, topic, event_id, message_key, payload, headers, cluster,
              (SELECT c.name FROM handstamp.consumers c WHERE c.id = consumer) AS recipient";

/// Deletes a batch of due timers, and adds those that must wait for an earlier one to `blocked`.
async fn take<DB: TransactionStore>(
    connection: &mut DB::Connection,
    from: i64,
    blocked: &mut Vec<String>,
) -> sqlx::Result<Vec<TimerRow>> {
    prepare_search::<DB>(connection).await?;
    let mut due: Vec<(String, i64, bool)> = sql(expand!(LOCK_OLDEST, DUE))
        .bind(from)
        .bind(MAX_TIMERS)
        .bind_list(&*blocked)
        .fetch_all(connection)
        .await?;
    // With more than a batch, the oldest may all belong to one recipient or key.
    if i64::try_from(due.len()) == Ok(MAX_TIMERS) {
        // Without the signs, SQLite would seek on the first column only.
        let groups = sql(expand!(DUE_GROUPS, &[("recipient", "t.consumer, t.destination, t.topic")]))
            .sqlite(expand!(DUE_GROUPS, &[("recipient", "+t.consumer, +t.destination, +t.topic")]));
        let groups: Vec<String> = groups.fetch_all(connection).await?;
        let share = (MAX_TIMERS / i64::try_from(groups.len().max(1)).unwrap_or(i64::MAX)).max(1);
        let statement = sql(expand!(LOCK_IN_GROUPS, DUE))
            .sqlite(expand!(LOCK_IN_GROUPS_ON_SQLITE, DUE))
            .bind(from)
            .bind(share);
        let mut others: Vec<(String, i64, bool)> =
            statement.bind_list(&*blocked).bind_list(groups).fetch_all(connection).await?;
        others.retain(|other| !due.contains(other));
        // Those come first, so that large old timers cannot use up the batch.
        due.splice(..0, others);
    }
    let (mut ids, mut bytes, mut has_keys) = (Vec::new(), 0, false);
    for (id, size, has_key) in due {
        if bytes < MAX_BYTES {
            ids.push(id);
            has_keys |= has_key;
        }
        bytes += size;
    }
    if has_keys {
        let waiting: Vec<String> = sql(OUT_OF_ORDER).bind_list(&ids).fetch_all(connection).await?;
        ids.retain(|id| !waiting.contains(id));
        blocked.extend(waiting);
    }
    let mut timers: Vec<TimerRow> = sql(DELETE).bind_list(ids).fetch_all(connection).await?;
    timers.sort_by(|one, other| one.order.cmp(&other.order));
    Ok(timers)
}

struct TimerRow {
    /// Its due time and id.
    order: (i64, String),
    name: Option<String>,
    /// `None` for an event.
    consumer: Option<String>,
    destination: String,
    publisher: ConsumerId,
    cluster: Option<String>,
    attempts: i32,
    event: NewEvent,
}

impl FromRow for TimerRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            order: (row.get("due_ms")?, row.get("id")?),
            name: row.get("name")?,
            consumer: row.get("recipient")?,
            destination: row.get("destination")?,
            publisher: ConsumerId(row.get("publisher")?),
            cluster: row.get("cluster")?,
            attempts: row.get("attempts")?,
            event: read_event(row)?,
        })
    }
}

pub(super) fn read_event<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<NewEvent> {
    Ok(NewEvent {
        event_id: row.get("event_id")?,
        topic: row.get("topic")?,
        key: row.get("message_key")?,
        payload: row.get("payload")?,
        headers: Headers::from_encoded(row.get::<Vec<u8>>("headers")?.into()),
    })
}
