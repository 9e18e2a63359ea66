//! The queues that consumers read: how far each has caught up, what waits in it, and which messages may crash the process.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use sha2::{Digest, Sha256};
use sqlx::Pool;

use super::bookmarks::Groups;
use super::pruning::CatchUpStatus;
use crate::db::consumer::HEARTBEAT_TIMEOUT;
use crate::db::{Consumer, ConsumerId, Dialect, FromRow, Row, Timed as _, acquire, audit, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::keys::{self, ProcessedAt};
use crate::transaction::{
    Connections, HOUSEKEEPING, SharedConnection, Transaction, TransactionStore, server_run,
};
use handstamp_core::message::Message;
use handstamp_core::partition::TrackedPartition;
use handstamp_core::source::{Backlog, Terms};
use handstamp_flow::queue::ServerRun;

/// The partition number that stands for a queue in reports about retention.
pub const NO_PARTITION: i32 = -1;

/// The seconds without a report after which a queue counts as unread. Workers report twice a minute.
pub const UNREAD_AFTER: i64 = 300;

/// A queue that a consumer reads or has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    pub source: String,
    pub added_at: ProcessedAt,
    /// When a worker last reported it.
    pub seen_at: ProcessedAt,
    /// Every message sent before this time is acknowledged.
    pub caught_up_at: Option<ProcessedAt>,
    /// How long the broker keeps a message.
    pub window_seconds: Option<i64>,
    pub warnings: Vec<String>,
    /// Tells queues with one name apart. `None` if only an older release has read it.
    pub server: Option<String>,
    pub group: Option<String>,
    /// Where reading resumes if the broker has lost the group.
    pub bookmark: Option<String>,
    /// The most ordered messages that a worker may hold, and so return.
    pub prefetch: Option<usize>,
    /// How many messages waited in the broker when a worker last asked.
    pub backlog: Option<u64>,
    /// The run on which a worker last opened its group.
    pub server_run: ServerRun,
}

impl Queue {
    /// Returns whether the database has lost the report that was written at this time.
    #[must_use]
    pub fn lacks_report(&self, at: ProcessedAt) -> bool {
        self.seen_at < at
    }
}

impl FromRow for Queue {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            source: row.get("source")?,
            added_at: ProcessedAt(row.get("added_at")?),
            seen_at: ProcessedAt(row.get("seen_at")?),
            caught_up_at: row.get::<Option<i32>>("caught_up_at")?.map(ProcessedAt),
            window_seconds: row.get("window_seconds")?,
            warnings: serde_json::from_str(&row.get::<String>("warnings")?).unwrap_or_default(),
            server: row.get("server")?,
            group: row.get("group")?,
            bookmark: row.get("bookmark")?,
            prefetch: row.get::<Option<i32>>("prefetch")?.and_then(|prefetch| prefetch.try_into().ok()),
            backlog: row.get::<Option<i64>>("backlog")?.map(i64::unsigned_abs),
            server_run: ServerRun {
                started_ms: row.get("server_started_ms")?,
                timeline: row.get("timeline")?,
                is_clean: false,
            },
        })
    }
}

/// What a worker reports about a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueReport<'a> {
    pub consumer: ConsumerId,
    pub source: &'a str,
    pub terms: &'a Terms,
    /// Every message sent before this time is acknowledged.
    pub done_until: Option<SystemTime>,
    /// `None` leaves the stored backlog and bookmark as they are.
    pub backlog: Option<&'a Backlog>,
    /// Whether the worker has had a message in flight since its last report.
    pub is_active: bool,
    /// When the worker's previous report was written. If the database has lost that one, this one is not written, because
    /// its bookmark would pass the lost messages.
    pub previous: Option<ProcessedAt>,
    /// The run on which the worker opened its group. On another, the report is not written, for the same reason.
    pub server_run: Option<&'a ServerRun>,
}

/// The result of a report.
#[derive(Clone, Copy, Debug)]
pub enum Reported {
    Written {
        at: ProcessedAt,
        /// The time since any of the consumer's workers last had a message in flight.
        idle: Duration,
    },
    /// The database has lost the previous report.
    WentBack,
    /// The server has been restarted or replaced.
    OtherRun,
}

impl From<Queue> for CatchUpStatus {
    fn from(Queue { source, added_at, caught_up_at, .. }: Queue) -> Self {
        let partition = TrackedPartition {
            topic: source.into(),
            partition: NO_PARTITION,
            cluster: "".into(),
            topic_id: uuid::Uuid::nil(),
            incarnation: 0,
        };
        Self { partition, caught_up_at, behind_since: Some(added_at) }
    }
}

/// Lists a consumer's queues by name.
pub async fn list<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Vec<Queue>, Failure> {
    read::<DB>(&mut *acquire(pool).await?, consumer).await
}

pub(crate) async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Vec<Queue>, Failure> {
    sql(r#"
        SELECT source, added_at, seen_at, caught_up_at, window_seconds, warnings, server, "group", bookmark,
               prefetch, backlog, server_started_ms, timeline
        FROM handstamp.queues WHERE consumer = $1 ORDER BY source"#)
    .bind(consumer.0)
    .fetch_all(connection)
    .timed::<DB>("reading the queues")
    .await
}

/// Records that a consumer reads a queue.
pub async fn report<DB: TransactionStore>(
    shared: &SharedConnection<DB>,
    report: QueueReport<'_>,
) -> Result<Reported, Failure> {
    let mut guard = shared.borrow().await?;
    let reported = write::<DB>(guard.connection(), report).await;
    guard.finish(reported)
}

const WRITE: &str = r#"
    -- :consumer, :source, :now, :caught_up_at, :window, :warnings, :server, :group, :backlog, :bookmark,
    -- :has_backlog, :is_active, :merged_with, :not_before, :started_ms, :timeline, :stores_run
    INSERT INTO handstamp.queues AS q (consumer, source, added_at, seen_at, probed_at, active_at,
                                       caught_up_at, window_seconds, warnings, server, "group", backlog,
                                       bookmark, server_started_ms, timeline)
    VALUES (:consumer, :source, :now, :now, :now, :now, :caught_up_at, :window, :warnings, :server, :group, :backlog, :bookmark,
            :started_ms, :timeline)
    ON CONFLICT (consumer, source) DO UPDATE
    SET seen_at = {greatest q.seen_at, :now}, probed_at = :now, caught_up_at = coalesce(:caught_up_at, q.caught_up_at), window_seconds = :window,
        warnings = :warnings, server = :server, "group" = :group, backlog = CASE WHEN :has_backlog THEN :backlog ELSE q.backlog END,
        bookmark = CASE WHEN q.bookmark <> :merged_with THEN q.bookmark ELSE coalesce(:bookmark, q.bookmark) END,
        server_started_ms = CASE WHEN :stores_run THEN :started_ms ELSE q.server_started_ms END,
        timeline = CASE WHEN :stores_run THEN :timeline ELSE q.timeline END,
        active_at = CASE WHEN :is_active THEN :now ELSE coalesce(q.active_at, q.seen_at) END
    WHERE (q.bookmark IS NULL OR q.seen_at >= coalesce(:not_before, q.seen_at)) AND (:started_ms = {started_ms}) IS NOT FALSE
    RETURNING active_at"#;

pub(super) async fn write<DB: TransactionStore>(
    connection: &mut DB::Connection,
    report: QueueReport<'_>,
) -> Result<Reported, Failure> {
    let QueueReport { consumer, source, terms, done_until, backlog, is_active, previous, server_run } =
        report;
    if let Some(run) = server_run
        && run.started_ms != server_run::started_ms::<DB>(connection).await?
    {
        return Ok(Reported::OtherRun);
    }
    let step = "recording a queue";
    let seconds = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let now = keys::now::<DB>(connection).await?;
    // A lag is independent of the worker's clock.
    let lag = done_until.map(|time| time.elapsed().unwrap_or_default());
    if is_active || backlog.is_none() {
        sql("DELETE FROM handstamp.crashes WHERE marked_at < now() - interval '30 days'")
            .sqlite("DELETE FROM handstamp.crashes WHERE marked_at < unixepoch() - 30 * 86400")
            .execute(connection)
            .timed::<DB>(step)
            .await?;
    }
    let mut bookmark = backlog.and_then(|backlog| backlog.bookmark.clone());
    let mut caught_up_at = lag.map(|lag| now.before(seconds(lag)).before(1).0);
    // If another worker replaces this meanwhile, its bookmarks stay until the next report.
    let mut merged_with: Option<String> = None;
    // A source can note in its bookmark that it must read again, so the run is stored only with one.
    let (started_ms, mut stores_run) = (server_run.and_then(|run| run.started_ms), bookmark.is_some());
    if terms.bookmark_per_group
        && let Some(group) = &terms.group
    {
        let known = read::<DB>(connection, consumer).await?;
        let known = known.into_iter().find(|queue| queue.source == source);
        let mut groups = known.as_ref().map_or_default(Groups::of);
        groups.report(group, bookmark, caught_up_at, now);
        groups.replace(&terms.replaced_groups, now);
        stores_run = stores_run && groups.move_to_run(group, started_ms);
        (bookmark, caught_up_at) = (Some(groups.encode()), groups.slowest());
        merged_with = Some(known.and_then(|queue| queue.bookmark).unwrap_or_default());
    }
    // A pooler can send this statement to another server than the check above.
    let written: Vec<i32> = sql(expand!(WRITE, &[("started_ms", server_run::STARTED_MS)]))
        .sqlite(expand!(WRITE, &[("started_ms", "NULL")]))
        .bind(consumer.0)
        .bind(source)
        .bind(now.0)
        .bind(caught_up_at)
        .bind(terms.window.map(seconds))
        .bind(serde_json::json!(terms.warnings).to_string())
        .bind(&terms.server)
        .bind(&terms.group)
        .bind(backlog.and_then(|backlog| i64::try_from(backlog.messages?).ok()))
        .bind(bookmark.as_deref())
        .bind(backlog.is_some())
        .bind(is_active)
        .bind(merged_with.as_deref())
        .bind(previous.map(|previous| previous.0))
        .bind(started_ms)
        .bind(server_run.and_then(|run| run.timeline.as_deref()))
        .bind(stores_run)
        // SQLite commits only after the last row is read.
        .fetch_all(connection)
        .timed::<DB>(step)
        .await?;
    let idle = |active_at: i32| Duration::from_secs(now.0.saturating_sub(active_at).try_into().unwrap_or(0));
    Ok(written
        .first()
        .map_or(Reported::WentBack, |active_at| Reported::Written { at: now, idle: idle(*active_at) }))
}

/// Returns whether no worker has reported a queue lately.
pub async fn is_unreported<DB: TransactionStore>(pool: &Pool<DB>, queue: &Queue) -> Result<bool, Failure> {
    Ok(queue.seen_at < keys::now::<DB>(&mut *acquire(pool).await?).await?.before(HEARTBEAT_TIMEOUT))
}

/// Records how many messages a worker is about to prefetch. The number never falls, because a worker may hold more.
pub async fn set_prefetch<DB: TransactionStore>(
    pool: &Pool<DB>,
    (consumer, source): (ConsumerId, &str),
    prefetch: usize,
) -> Result<(), Failure> {
    let prefetch = i32::try_from(prefetch).unwrap_or(i32::MAX);
    sql("
        UPDATE handstamp.queues SET prefetch = $3
        WHERE consumer = $1 AND source = $2 AND coalesce(prefetch, 0) < $3")
    .bind(consumer.0)
    .bind(source)
    .bind(prefetch)
    .execute(&mut *acquire(pool).await?)
    .timed::<DB>("recording a queue's prefetch")
    .await
    .map(drop)
}

/// What happens to the count of workers in a row that began to receive and died before their first messages were safe.
#[derive(Clone, Copy, Debug)]
pub enum Starts {
    Read,
    Increment,
    Decrement,
    Clear,
}

/// Updates a queue's count of [`Starts`], and returns it.
pub async fn starts<DB: TransactionStore>(
    pool: &Pool<DB>,
    (consumer, source): (ConsumerId, &str),
    change: Starts,
) -> Result<u32, Failure> {
    let added: Option<i32> = match change {
        Starts::Read => Some(0),
        Starts::Increment => Some(1),
        Starts::Decrement => Some(-1),
        Starts::Clear => None,
    };
    let count: Vec<i32> = sql("
        UPDATE handstamp.queues SET starts = {greatest starts + $3, 0} WHERE consumer = $1 AND source = $2
        RETURNING starts")
    .bind(consumer.0)
    .bind(source)
    .bind(added)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("counting a queue's starts")
    .await?;
    Ok(count.first().map_or(0, |count| count.unsigned_abs()))
}

/// Removes a queue that a consumer no longer reads, so that it stops holding back the retention cutoff.
///
/// # Errors
/// `Configuration` if a worker reported the queue in the last five minutes; `Environment` or `CommitUnknown`.
pub async fn remove<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    source: &str,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let (connection, name) = (transaction.connection(), &consumer.name);
    let seen_before = keys::now::<DB>(connection).await?.before(UNREAD_AFTER);
    let deleted = sql("DELETE FROM handstamp.queues WHERE consumer = $1 AND source = $2 AND seen_at <= $3")
        .bind(consumer.id.0)
        .bind(source)
        .bind(seen_before.0)
        .execute(connection)
        .timed::<DB>("removing a queue")
        .await?;
    if deleted == 0 {
        let text = format!(
            "a worker of `{name}` recently read queue `{source}`; remove the source from the worker, then retry \
             after five minutes"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    audit::record::<DB>(connection, "progress drop", Some(name), &serde_json::json!({ "queue": source }))
        .await?;
    transaction.commit().await
}

/// Unregisters a topic of a consumer that reads queues, and its group along with the last topic. A worker without Kafka
/// leaves both in place, because another worker may still read the topic.
pub(super) async fn unregister_topic<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    topic: &str,
) -> Result<(), Failure> {
    sql(r#"
        UPDATE handstamp.consumers
        SET topics = array_remove(topics, $2),
            "group" = CASE WHEN topics <> ARRAY[$2] THEN "group" END
        WHERE id = $1 AND EXISTS (SELECT 1 FROM handstamp.queues WHERE consumer = $1)"#)
    .sqlite(
        r#"UPDATE handstamp.consumers
           SET topics = (SELECT json_group_array(value) FROM json_each(topics) WHERE value <> $2),
               "group" = CASE WHEN topics <> json_array($2) THEN "group" END
           WHERE id = $1 AND EXISTS (SELECT 1 FROM handstamp.queues WHERE consumer = $1)"#,
    )
    .bind(consumer.0)
    .bind(topic)
    .execute(connection)
    .timed::<DB>("unregistering a topic")
    .await
    .map(drop)
}

/// Identifies a message across deliveries, for counting crashes.
pub fn crash_id(message: &Message) -> i64 {
    let mut digest = Sha256::new();
    for part in [
        message.id().map(str::as_bytes),
        message.key(),
        message.payload(),
        Some(message.headers().as_encoded()),
    ] {
        digest.update((part.unwrap_or_default().len() as u64).to_be_bytes());
        digest.update(part.unwrap_or_default());
    }
    <[u8; 32]>::from(digest.finalize()).first_chunk().copied().map_or(0, i64::from_be_bytes)
}

/// Returns the crash count of each message.
pub async fn crashes<DB: TransactionStore>(
    connections: &Connections<DB>,
    consumer: ConsumerId,
    messages: &[i64],
) -> Result<Vec<u32>, Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let rows: Vec<(i64, i32)> = sql("
        SELECT message, crashes FROM handstamp.crashes
        WHERE consumer = $1 AND message {in $2}")
    .bind(consumer.0)
    .bind_list(messages)
    .fetch_all(transaction.connection())
    .timed::<DB>("counting crashes")
    .await?;
    let rows: HashMap<_, _> = rows.into_iter().collect();
    transaction.commit().await?;
    Ok(messages.iter().map(|message| rows.get(message).map_or(0, |crashes| crashes.unsigned_abs())).collect())
}

/// Sets the crash count of messages.
pub async fn set_crashes<DB: TransactionStore>(
    connections: &Connections<DB>,
    consumer: ConsumerId,
    messages: &[i64],
    crashes: u32,
) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let statement = match crashes.cast_signed() {
        0 => sql("
            DELETE FROM handstamp.crashes
            WHERE consumer = $1 AND message {in $2}")
        .bind(consumer.0)
        .bind_list(messages),
        crashes => sql("
            INSERT INTO handstamp.crashes (consumer, message, crashes, marked_at)
            SELECT DISTINCT $1, value, $3, now() FROM unnest($2::int8[]) AS value ORDER BY value
            ON CONFLICT (consumer, message) DO UPDATE SET crashes = $3, marked_at = now()")
        .sqlite(
            "INSERT INTO handstamp.crashes (consumer, message, crashes, marked_at)
             SELECT DISTINCT $1, value, $3, unixepoch() FROM json_each($2) WHERE true
             ON CONFLICT (consumer, message) DO UPDATE SET crashes = $3, marked_at = unixepoch()",
        )
        .bind(consumer.0)
        .bind_list(messages)
        .bind(crashes),
    };
    statement.execute(transaction.connection()).timed::<DB>("counting crashes").await?;
    transaction.commit().await
}
