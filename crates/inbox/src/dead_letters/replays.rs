//! Replaying and dropping dead letters: operators' requests and how workers process them.
//!
//! A request is stored in the dead letter's row. A worker leases the row, runs the message through its consumer's inbox
//! transaction, and closes the dead letter atomically in that transaction. If the worker crashes, another takes over
//! the request.
//!
//! Statements that look up one row are not cached (`persistent(false)`). The table grows from empty faster than its
//! statistics are updated, so a cached plan would scan it.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sqlx::Pool;

use super::failure_jobs::{FailureJobCounts, replay_refusal};
use super::replay_plan::{ReplayCandidate, ReplayLimits, ReplayPlan};
use super::{SELECTION, Selection, final_answers};
use crate::calls::{self, Verdict};
use crate::compact::CollectTree as _;
use crate::db::{
    ConsumerId, Fragments, Syntax, Timed as _, acquire, audit, expand, prepare_search, seconds, sql,
};
use crate::failure::{Failure, FailureKind, Reason, unless_denied};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::transitions::HOLDS;
use crate::waiting::versions::{self, VersionStore};
use crate::waiting::{APPLIED_ELSEWHERE, REPLAYED, STALE, STOPPED, transitions};

/// The reasons whose dead letters are closed once their key is applied. Excludes `collision`, whose key is applied from
/// the start, and handlers that ended their transaction, whose key may be.
const CLOSED_BY_RESENDING: [Reason; 10] = [
    Reason::Early,
    Reason::Failed,
    Reason::Rejected,
    Reason::Decode,
    Reason::Late,
    Reason::Tombstone,
    Reason::Blocked,
    Reason::Crashed,
    Reason::Stuck,
    Reason::Unknown,
];

/// How many blocked rows a command reads and rewrites. Closing a row queues the next of its key, so the others follow.
pub(crate) const FOLLOWERS: i64 = 10_000;

/// Whether the row `d` runs once its predecessor has closed.
const FOLLOWS: Fragments = &[(
    "follows",
    "(d.reason = 'blocked' AND d.replay_at IS NULL AND d.replay_error IS DISTINCT FROM 'stopped by an operator')",
)];

/// The progress of a replay request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayProgress {
    /// Dead letters that are still to be replayed.
    pub waiting: u64,
    /// Dead letters that a handler applied.
    pub replayed: u64,
    /// Dead letters whose key was already in the inbox.
    pub elsewhere: u64,
    /// Dead letters that were skipped as out of date.
    pub stale: u64,
    /// Dead letters that stay open until earlier versions are applied.
    pub early: u64,
    /// Dead letters that were closed with another outcome.
    pub closed: u64,
    /// Dead letters that stay open because their replay failed.
    pub failed: u64,
    /// Dead letters that stay open because an operator cancelled their replay.
    pub cancelled: u64,
}

/// Counts rows of `(is closed, is requested, state)`. The state is a closed dead letter's outcome, or an open one's
/// reason or [`STOPPED`].
impl FromIterator<(bool, bool, String)> for ReplayProgress {
    fn from_iter<I: IntoIterator<Item = (bool, bool, String)>>(letters: I) -> Self {
        let mut progress = Self::default();
        for (is_closed, is_asked, outcome) in letters {
            *match (is_closed, outcome.as_str()) {
                (true, REPLAYED) => &mut progress.replayed,
                (true, STALE) => &mut progress.stale,
                (true, APPLIED_ELSEWHERE) => &mut progress.elsewhere,
                (true, _) => &mut progress.closed,
                (false, _) if is_asked => &mut progress.waiting,
                (false, STOPPED) => &mut progress.cancelled,
                (false, reason) if reason == Reason::Early.as_str() => &mut progress.early,
                (false, _) => &mut progress.failed,
            } += 1;
        }
        progress
    }
}

/// Returns the ids of the open dead letters that match a selection, in ascending order.
pub async fn selected<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
) -> Result<Vec<i64>, Failure> {
    open_ids::<DB>(&mut *acquire(pool).await?, selection, i64::MAX).await
}

/// Of the rows that will follow their predecessors, returns only the first `followers`.
async fn open_ids<DB: TransactionStore>(
    connection: &mut DB::Connection,
    selection: &Selection,
    followers: i64,
) -> Result<Vec<i64>, Failure> {
    const OPEN: Fragments = &[(
        "open",
        "SELECT d.id FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
         WHERE {is_selected} AND d.closed_at IS NULL",
    )];
    let (tenant, named_tenant) = tenants::filter(selection.tenant.as_deref());
    sql(expand!(
        "-- :ids, :consumer, :reason, :topic, :followers, :tenant, :named_tenant
         {open} AND NOT {follows}
         UNION ALL SELECT * FROM ({open} AND {follows} ORDER BY d.id + 0 LIMIT :followers) AS first ORDER BY 1",
        OPEN,
        FOLLOWS,
        SELECTION,
        OF_TENANT
    ))
    .bind_list(&selection.letters)
    .bind(&selection.consumer)
    .bind(&selection.reason)
    .bind(&selection.topic)
    .bind(followers).bind(tenant).bind(named_tenant)
    .fetch_all(connection)
    .timed::<DB>("reading the dead letters")
    .await
}

/// Returns the open dead letters among `letters`, and all other open ones with the order keys that these have, or take for
/// a replay. Of those that will follow their predecessors, it returns the first `followers`.
pub(crate) async fn candidates<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
    followers: i64,
) -> Result<Vec<ReplayCandidate>, Failure> {
    const SELECT: Fragments = &[(
        "select_candidates",
        "SELECT id, consumer, order_key, reason, failure_job, coalesce(topic, source, '') AS source,
                (overtaken > 0 OR {may_be_passed}) IS TRUE AS is_overtaken,
                CASE WHEN {may_take_key} THEN message_key END AS untaken_key
         FROM handstamp.dead_letters d",
    )];
    // Stored messages only keep a key's later dead letters waiting, which their first does too.
    const OTHERS: &str = "
        {select_candidates} WHERE consumer = $1 AND closed_at IS NULL AND {has_key} AND NOT {follows} AND reason <> 'stored'
        UNION ALL
        SELECT * FROM ({select_candidates} WHERE consumer = $1 AND closed_at IS NULL AND {has_key}
                       AND ({follows} OR reason = 'stored') ORDER BY id + 0 LIMIT $3) AS first";
    let step = "reading the dead letters";
    let mut open: Vec<ReplayCandidate> =
        sql(expand!("{select_candidates} WHERE id {in $1} AND closed_at IS NULL", SELECT, HOLDS))
            .bind_list(letters)
            .fetch_all(connection)
            .timed::<DB>(step)
            .await?;
    let keys =
        open.iter().filter_map(|letter| Some((letter.consumer.0, hex::encode(letter.order_key.as_ref()?))));
    let keys: BTreeSet<_> = keys.collect_set();
    for of_consumer in Vec::from_iter(keys).chunk_by(|one, other| one.0 == other.0) {
        let others: Vec<ReplayCandidate> = sql(expand!(
            OTHERS,
            SELECT,
            HOLDS,
            FOLLOWS,
            &[("has_key", "order_key IN (SELECT decode(unnest($2::text[]), 'hex'))")]
        ))
        .sqlite(expand!(
            OTHERS,
            SELECT,
            HOLDS,
            FOLLOWS,
            &[("has_key", "order_key IN (SELECT unhex(value) FROM json_each($2))")]
        ))
        .bind(of_consumer[0].0)
        .bind_list(of_consumer.iter().map(|(_, key)| key.clone()).collect::<Vec<_>>())
        .bind(followers)
        .fetch_all(connection)
        .timed::<DB>(step)
        .await?;
        open.extend(others);
    }
    open.sort_by_key(|letter| letter.id);
    open.dedup_by_key(|letter| letter.id);
    Ok(open)
}

/// Returns those of `letters` that are scheduled or wait for a deploy, and the dead letters that would be replayed after them in key
/// order. The first `followers` of a key suffice to stop the rest.
async fn cancellable<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letters: &[i64],
    followers: i64,
) -> Result<Vec<i64>, Failure> {
    sql(expand!("
        WITH scheduled AS (
            SELECT id, consumer, CASE WHEN NOT {holds_while_scheduled} THEN order_key END AS order_key FROM handstamp.dead_letters
            WHERE id {in $1} AND closed_at IS NULL AND (replay_at IS NOT NULL OR failed_build IS NOT NULL)
              AND reason NOT IN ('stored', 'early')
        )
        SELECT id FROM scheduled
        UNION
        SELECT id FROM (
        SELECT d.id, d.replay_at, row_number() OVER (PARTITION BY d.consumer, d.order_key ORDER BY d.id) AS place
        FROM handstamp.dead_letters d
        JOIN (SELECT consumer, order_key, min(id) AS id FROM scheduled GROUP BY consumer, order_key) AS head
          ON d.consumer = head.consumer AND d.order_key = head.order_key AND d.id > head.id
        WHERE d.closed_at IS NULL AND d.reason NOT IN ('stored', 'early')
          AND (d.replay_at IS NOT NULL OR {follows})
        ) AS behind WHERE place <= $2 OR replay_at IS NOT NULL", HOLDS, FOLLOWS))
    .bind_list(letters)
    .bind(followers)
    .fetch_all(connection)
    .timed::<DB>("cancelling replays")
    .await
}

/// Plans a replay without scheduling it. Fails like [`request_limited`] if the confirmation is missing.
pub async fn plan<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<ReplayPlan, Failure> {
    let mut connection = acquire(pool).await?;
    match replay_refusal::<DB>(&mut connection, &selection.letters, limits.despite_failure_job).await? {
        Some(cause) if !limits.despite_failure_job => return Err(refused(&cause)),
        refusal @ Some(_) => return Ok(ReplayPlan { refusal, ..ReplayPlan::default() }),
        None => {}
    }
    let (mut plan, _) = planned::<DB>(&mut connection, selection, limits).await?;
    plan.limit(limits.count);
    Ok(plan)
}

fn refused(cause: &str) -> Failure {
    Failure::new(FailureKind::Configuration, format!("nothing was scheduled, because {cause}"))
}

async fn planned<DB: TransactionStore>(
    connection: &mut DB::Connection,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<(ReplayPlan, Vec<ReplayCandidate>), Failure> {
    // The followers would ignore a rate or a count.
    let followers = if limits.rate.is_some() || limits.count.is_some() { i64::MAX } else { FOLLOWERS };
    let requested = open_ids::<DB>(connection, selection, followers).await?;
    let mut open = candidates::<DB>(connection, &requested, followers).await?;
    if selection.reason.as_deref().is_some_and(|reason| reason != Reason::Resent.as_str()) {
        // A reason says whether an effect may exist, but not whether a failure job has compensated for its absence.
        for letter in &mut open {
            letter.needs_request = false;
        }
    }
    let plan = ReplayPlan::of(&requested.into_iter().collect(), &open, !selection.letters.is_empty());
    let has_more = i64::try_from(open.iter().filter(|letter| letter.is_blocked).count())
        .is_ok_and(|count| count >= followers);
    Ok((ReplayPlan { has_more, ..plan }, open))
}

/// Schedules the selected dead letters for replay.
/// After an error, retrying is safe.
pub async fn request<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
) -> Result<ReplayPlan, Failure> {
    request_limited(pool, selection, ReplayLimits::default()).await
}

/// Schedules replays within `limits`. Fails with `Configuration` if a job that is selected by id has a failure job, unless
/// that has ended and `limits` confirms the replay.
pub async fn request_limited<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<ReplayPlan, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let plan = request_on::<DB>(transaction.connection(), selection, limits).await?;
    transaction.commit().await.map(|()| plan)
}

/// The same in an open transaction.
pub(super) async fn request_on<DB: TransactionStore>(
    connection: &mut DB::Connection,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<ReplayPlan, Failure> {
    let (mut plan, open) = planned::<DB>(connection, selection, limits).await?;
    plan.limit(limits.count);
    let (taking, keys) = plan.taking(&open, limits.rate.is_some());
    keys.block::<DB>(connection).await?;
    let delays: Vec<_> = (0..).map(|index| seconds(limits.delay(index))).take(plan.letters.len()).collect();
    transitions::schedule::<DB>(connection, &plan.letters, &delays, !selection.letters.is_empty()).await?;
    transitions::take_keys::<DB>(connection, &taking).await?;
    keys.release::<DB>(connection).await?;
    // The rows are locked now, so none gets a failure job after this check.
    if let Some(cause) =
        replay_refusal::<DB>(connection, &selection.letters, limits.despite_failure_job).await?
    {
        return Err(refused(&cause));
    }
    if plan.letters.is_empty() {
        return Ok(plan);
    }
    transitions::end_backoffs::<DB>(connection, &plan.letters).await?;
    if !plan.over_limit.is_empty() {
        // Workers would otherwise continue past the limit with the blocked messages of the same keys.
        let mut following = cancellable::<DB>(connection, &plan.letters, i64::MAX).await?;
        following.retain(|id| plan.letters.binary_search(id).is_err());
        transitions::stop::<DB>(connection, &following).await?;
    }
    // Selecting a whole consumer does not confirm that any external call is safe to repeat.
    if selection.is_decided() {
        transitions::confirm_calls::<DB>(connection, &plan.letters).await?;
    }
    record::<DB>(connection, "dlq replay", selection, &plan.letters).await?;
    Ok(plan)
}

/// Cancels the selected replays and those queued behind them, and returns their IDs. A running handler still finishes.
///
/// `stored` and `early` messages stay scheduled: that is how they are normally processed, and nothing would reschedule
/// them.
pub async fn cancel<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
) -> Result<Vec<i64>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let selected = open_ids::<DB>(connection, selection, FOLLOWERS).await?;
    let scheduled = cancellable::<DB>(connection, &selected, FOLLOWERS).await?;
    let cancelled = transitions::stop::<DB>(connection, &scheduled).await?;
    if !cancelled.is_empty() {
        record::<DB>(connection, "dlq cancel", selection, &cancelled).await?;
    }
    transaction.commit().await?;
    Ok(cancelled)
}

/// Schedules replays of dead letters whose events have since been republished and applied.
///
/// The replay closes each as a duplicate, unless its payload differs from the applied one. Returns their count,
/// excluding the blocked dead letters that are replayed with them.
pub async fn request_applied<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumers: &[ConsumerId],
) -> Result<usize, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let consumers: Vec<_> = consumers.iter().map(|consumer| consumer.0).collect();
    prepare_search::<DB>(connection).timed::<DB>("reading the dead letters").await?;
    match DB::SYNTAX {
        // `prepare_search` forces generic plans, and Citus cannot make one for a search of a distributed inbox.
        Syntax::Postgres => {
            sql("SET LOCAL plan_cache_mode = force_custom_plan")
                .execute(connection)
                .timed::<DB>("reading the dead letters")
                .await?;
        }
        Syntax::Sqlite => {}
    }
    // Finds dead letters that were never replayed or only retried automatically, and whose key was claimed in the last
    // hour. Keys are retained for at least a day, so the replay still finds the key. Citus cannot join a distributed
    // inbox with the dead letters, but it can send a materialized result to its nodes.
    let applied: Vec<i64> = sql("
        WITH letters AS MATERIALIZED (
            SELECT id, consumer, event_key,
                   date_part('epoch', now() - timestamptz '2020-01-01 00:00:00+00')::int4 - 3600 AS since
            FROM handstamp.dead_letters d
            WHERE d.consumer = ANY ($1) AND d.closed_at IS NULL
              AND CASE WHEN d.retrying_since IS NULL THEN d.replay_at IS NULL
              AND d.replays = 0 ELSE d.taken = 0 END
              AND d.reason = ANY ($2)
              AND d.reason <> 'stored' AND d.event_key IS NOT NULL -- Selects the partial index.
        )
        SELECT d.id FROM letters d JOIN handstamp.inbox i
          ON i.consumer = d.consumer AND i.key = d.event_key AND i.at > since
        UNION
        SELECT d.id FROM letters d JOIN handstamp.inbox_by_day i
          ON i.consumer = d.consumer AND i.key = d.event_key AND i.at > since
        ORDER BY id LIMIT 1000")
    .sqlite(
        "SELECT d.id FROM handstamp.dead_letters d
         WHERE d.consumer {in $1} AND d.closed_at IS NULL
           AND CASE WHEN d.retrying_since IS NULL THEN d.replay_at IS NULL
           AND d.replays = 0 ELSE d.taken = 0 END
           AND d.reason {in $2} AND d.reason <> 'stored' AND d.event_key IS NOT NULL
           AND EXISTS (SELECT 1 FROM handstamp.inbox i
                       WHERE i.consumer = d.consumer AND i.key = d.event_key
                         AND i.at > unixepoch() - 1577836800 - 3600)
         ORDER BY d.id LIMIT 1000",
    )
    .bind_list(consumers)
    .persistent(false)
    .bind_list(CLOSED_BY_RESENDING.map(Reason::as_str).as_slice())
    .fetch_all(connection)
    .timed::<DB>("reading the dead letters")
    .await?;
    if applied.is_empty() {
        transaction.commit().await?;
        return Ok(0);
    }
    let mut open = candidates::<DB>(connection, &applied, FOLLOWERS).await?;
    // Closing a duplicate needs no order.
    for letter in open.iter_mut().filter(|letter| letter.takes_key) {
        letter.order_key = None;
    }
    let plan = ReplayPlan::of(&applied.iter().copied().collect(), &open, true);
    transitions::schedule_now::<DB>(connection, &plan.letters).await?;
    transaction.commit().await?;
    Ok(applied.len())
}

/// Counts the dead letters that [`request_applied`] reads.
pub async fn count_parked<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumers: &[ConsumerId],
) -> Result<i64, Failure> {
    let statement = sql("
        SELECT count(*) FROM handstamp.dead_letters
        WHERE consumer {in $1} AND closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL");
    let statement = statement.bind_list(consumers.iter().map(|consumer| consumer.0).collect::<Vec<_>>());
    let count = async {
        let mut transaction = begin_reading(pool).await?;
        prepare_search::<DB>(&mut transaction).await?;
        let count = statement.fetch_one(&mut *transaction).await?;
        transaction.commit().await.map(|()| count)
    };
    count.timed_by(HOUSEKEEPING, "reading the dead letters").await
}

/// The rows that an operator has closed, and the failure jobs that this submitted.
#[derive(Debug, Default)]
pub struct DroppedRows {
    pub ids: Vec<i64>,
    pub failure_jobs: FailureJobCounts,
}

/// Closes dead letters and their later copies permanently without applying them. The messages that they blocked run next.
///
/// # Errors
/// `Configuration` if one has an external call in progress, which would go unrecorded. Nothing is dropped in that case.
/// Otherwise `Environment` or `CommitUnknown`.
pub async fn drop_letters<DB: VersionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
) -> Result<DroppedRows, Failure> {
    drop_with_verdict(pool, selection, None).await
}

/// As [`drop_letters`], with what the operator has found out about the calls in doubt. A job that has `on_dead` needs that.
pub async fn drop_with_verdict<DB: VersionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    verdict: Option<Verdict>,
) -> Result<DroppedRows, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let mut dropped = DroppedRows::default();
    for ids in droppable::<DB>(connection, selection, verdict).await?.chunks(DROP_BATCH) {
        transitions::lock_for_closing::<DB>(connection, ids).await?;
        // The rows are locked now, so no further call can begin.
        let called = calls::with_calls::<DB>(connection, ids, calls::OpenCalls::InProgress).await?;
        if let Some(letter) = called.first() {
            let text = format!(
                "dead letter {letter} has an external call in progress, so nothing was dropped; retry when its \
             lease expires"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        calls::settle::<DB>(connection, ids, verdict).await?;
        let ids = transitions::drop_rows::<DB>(connection, ids).await?;
        if verdict == Some(Verdict::Acted) {
            transitions::count_as_applied::<DB>(connection, &ids).await?;
            versions::skip_dropped::<DB>(connection, &ids).await?;
            calls::drop_calls::<DB>(connection, &ids).await?;
            dropped.ids.extend(ids);
            continue;
        }
        let DroppedRows { ids, failure_jobs } = finish_drop::<DB>(connection, ids).await?;
        dropped.ids.extend(ids);
        dropped.failure_jobs.extend(failure_jobs.0);
    }
    let action = match verdict {
        None => "dlq drop",
        Some(Verdict::Acted) => "dlq drop --acted",
        Some(Verdict::NotActed) => "dlq drop --not-acted",
    };
    record::<DB>(connection, action, selection, &dropped.ids).await?;
    transaction.commit().await.map(|()| dropped)
}

/// Returns the ids that [`drop_with_verdict`] would close, in ascending order.
pub async fn preview_drop<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    verdict: Option<Verdict>,
) -> Result<Vec<i64>, Failure> {
    let step = "reading the dead letters";
    let mut transaction = begin_reading(pool).await.map_err(|error| Failure::environment(step, error))?;
    let ids = droppable::<DB>(&mut transaction, selection, verdict).await?;
    transaction.commit().timed::<DB>(step).await.map(|()| ids)
}

/// Returns why a drop of these rows would be refused, as far as the role can tell.
pub async fn drop_objection<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
    verdict: Option<Verdict>,
) -> Result<Option<String>, Failure> {
    let step = "reading the dead letters";
    let mut transaction = begin_reading(pool).await.map_err(|error| Failure::environment(step, error))?;
    let objection = unless_denied(calls::objection::<DB>(&mut transaction, ids, verdict).await)?;
    transaction.rollback().timed::<DB>(step).await.map(|()| objection.flatten())
}

/// Returns those of these rows that have never failed, and only wait for another.
pub async fn only_waiting<DB: TransactionStore>(pool: &Pool<DB>, ids: &[i64]) -> Result<Vec<i64>, Failure> {
    waiting_ids::<DB>(&mut *acquire(pool).await?, ids).await
}

async fn waiting_ids<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    sql("SELECT id FROM handstamp.dead_letters WHERE id {in $1} AND (reason IN ('blocked', 'early')) IS TRUE ORDER BY id")
        .bind_list(ids)
        .fetch_all(connection)
        .timed::<DB>("reading the dead letters")
        .await
}

/// A selection without ids or a reason leaves the rows that only wait.
async fn droppable<DB: TransactionStore>(
    connection: &mut DB::Connection,
    selection: &Selection,
    verdict: Option<Verdict>,
) -> Result<Vec<i64>, Failure> {
    let mut ids = open_ids::<DB>(connection, selection, i64::MAX).await?;
    if selection.letters.is_empty() && selection.reason.is_none() {
        let waiting = waiting_ids::<DB>(connection, &ids).await?;
        ids.retain(|id| waiting.binary_search(id).is_err());
    }
    // After a call that acted, its copies are duplicates.
    if verdict != Some(Verdict::Acted) {
        ids.extend(final_answers::later_copies::<DB>(connection, &ids).await?);
        ids.sort_unstable();
        ids.dedup();
    }
    Ok(ids)
}

/// How many rows one statement drops.
pub(crate) const DROP_BATCH: usize = 500;

/// Drops rows that the transaction has locked, and returns those that were open.
pub(crate) async fn drop_locked<DB: VersionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<DroppedRows, Failure> {
    let dropped = transitions::drop_rows::<DB>(connection, ids).await?;
    finish_drop::<DB>(connection, dropped).await
}

/// Does what follows when an operator has closed these rows. A job whose failure job needs a verdict stays, as a dead letter.
pub(crate) async fn finish_drop<DB: VersionStore>(
    connection: &mut DB::Connection,
    ids: Vec<i64>,
) -> Result<DroppedRows, Failure> {
    let closed = transitions::keep_in_doubt::<DB>(connection, &ids).await?;
    versions::skip_dropped::<DB>(connection, &closed).await?;
    let failure_jobs = transitions::submit_failure_jobs::<DB>(connection, &closed, None).await?;
    calls::drop_calls::<DB>(connection, &closed).await?;
    Ok(DroppedRows { ids, failure_jobs })
}

pub(crate) async fn record<DB: TransactionStore>(
    connection: &mut DB::Connection,
    action: &str,
    selection: &Selection,
    letters: &[i64],
) -> Result<(), Failure> {
    let Selection { consumer, reason, topic, .. } = selection;
    let details: Value = json!({ "letters": letters, "reason": reason, "topic": topic });
    audit::record::<DB>(connection, action, consumer.as_deref(), &details).await
}

/// Returns the ids and names of these dead letters' consumers.
pub async fn consumers_of<DB: TransactionStore>(
    pool: &Pool<DB>,
    letters: &[i64],
) -> Result<Vec<(ConsumerId, String)>, Failure> {
    let consumers: Vec<(i16, String)> = sql("
        SELECT id, name FROM handstamp.consumers WHERE id IN (SELECT consumer FROM handstamp.dead_letters WHERE id {in $1})")
    .bind_list(letters)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading the dead letters")
    .await?;
    Ok(consumers.into_iter().map(|(id, name)| (ConsumerId(id), name)).collect())
}

/// Returns the replay progress of these dead letters.
pub async fn progress<DB: TransactionStore>(
    pool: &Pool<DB>,
    letters: &[i64],
) -> Result<ReplayProgress, Failure> {
    let rows: Vec<(bool, bool, String)> = sql("
        SELECT closed_at IS NOT NULL, replay_at IS NOT NULL
          AND (retrying_since IS NULL OR replay_error IS NULL),
               coalesce(outcome, CASE WHEN replay_error = $2 THEN $2 ELSE reason END)
        FROM handstamp.dead_letters WHERE id {in $1}")
    .bind_list(letters)
    .bind(STOPPED)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading the dead letters")
    .await?;
    let mut progress: ReplayProgress = rows.into_iter().collect();
    // Stored messages are deleted once applied, so count missing rows as replayed.
    let ReplayProgress { waiting, replayed, elsewhere, stale, early, closed, failed, cancelled } = progress;
    let found = waiting + replayed + elsewhere + stale + early + closed + failed + cancelled;
    progress.replayed += u64::try_from(letters.len()).unwrap_or(u64::MAX).saturating_sub(found);
    Ok(progress)
}
