//! Replaying and dropping dead letters: operators' requests and how workers process them.
//!
//! A request is stored in the dead letter's row. A worker leases the row, runs the message through its consumer's inbox
//! transaction, and closes the dead letter atomically in that transaction. If the worker crashes, another takes over
//! the request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use sqlx::{Database, Pool};

use super::consumers::ConsumerId;
use super::dead_letters::{HeldState, Reason, Selection};
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Store, audit, versions};
use crate::failure::{Failure, FailureKind, storable};

/// The outcome of a replay that called the handler.
pub const REPLAYED: &str = "replayed";
/// The outcome of a replay that found its key in the inbox.
pub const APPLIED_ELSEWHERE: &str = "applied_elsewhere";
/// The outcome of a replay that skipped the message, because its entity had moved past its version.
pub const STALE: &str = "stale";
/// The outcome of a dead letter that an operator dropped.
pub const DROPPED: &str = "dropped";
/// The `replay_error` of a dead letter whose replay was cancelled or cut off by a limit. Workers compare this stored
/// value: a `blocked` dead letter that has it is not replayed automatically after its predecessor.
pub const STOPPED: &str = "stopped by an operator";

/// The reasons whose dead letters are closed once their key is applied. Excludes `collision`, whose key is applied from
/// the start, and handlers that ended their transaction, whose key may be.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) const CLOSED_BY_RESENDING: [Reason; 9] = [
    Reason::Early,
    Reason::Failed,
    Reason::Rejected,
    Reason::Decode,
    Reason::Late,
    Reason::Tombstone,
    Reason::Blocked,
    Reason::Crashed,
    Reason::Stuck,
];

/// Returns whether a dead letter's effects may already exist, so that a replay could apply or charge twice. An operator
/// must select such dead letters by id or reason.
fn may_be_done(reason: &str) -> bool {
    [Reason::Late, Reason::Unknown, Reason::TransactionEnded].map(Reason::as_str).contains(&reason)
}

/// The properties of an open dead letter that determine when it can be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayCandidate {
    /// The dead letter's id.
    pub id: i64,
    /// Its consumer.
    pub consumer: ConsumerId,
    /// The order key, if messages that share it wait for each other.
    pub order_key: Option<Vec<u8>>,
    /// Whether it was parked behind an earlier dead letter.
    pub is_blocked: bool,
    /// Whether its effects may already exist.
    pub may_be_done: bool,
}

/// The dead letters that a replay request schedules or leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayPlan {
    /// The ids to replay, in order. Includes dead letters that were parked behind a requested one.
    pub letters: Vec<i64>,
    /// Requested dead letters that must wait, each paired with the earlier, unrequested one that blocks it.
    pub waiting: Vec<(i64, i64)>,
    /// Matching dead letters whose effects may already exist. They must be requested by id or reason.
    pub undecided: Vec<i64>,
    /// Dead letters that exceed [`ReplayLimits::count`].
    pub over_limit: Vec<i64>,
}

/// Bounds on one replay request.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayLimits {
    /// The most dead letters to replay. The oldest are chosen, which preserves key order.
    pub count: Option<usize>,
    /// How many dead letters become due per second.
    pub rate: Option<f64>,
}

impl ReplayLimits {
    /// Returns how long after the request the dead letter at `index` becomes due.
    #[must_use]
    pub fn delay(self, index: u32) -> Duration {
        let seconds = self.rate.map_or(0.0, |rate| f64::from(index) / rate);
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }
}

impl Selection {
    /// Returns whether the selection is explicit enough to count as the operator's decision to repeat an effect.
    fn is_decided(&self) -> bool {
        !self.letters.is_empty() || self.reason.as_deref().is_some_and(may_be_done)
    }
}

impl ReplayPlan {
    /// Plans the replay of the dead letters in `asked`.
    ///
    /// `open` holds those and all other open dead letters with the same order keys. `decided` is whether the operator
    /// selected them by id or reason.
    #[must_use]
    pub fn of(asked: &BTreeSet<i64>, open: &[ReplayCandidate], decided: bool) -> Self {
        let is_undecided =
            |letter: &&ReplayCandidate| letter.may_be_done && !decided && asked.contains(&letter.id);
        let undecided: Vec<_> = open.iter().filter(is_undecided).map(|letter| letter.id).collect();
        let asked: BTreeSet<_> = asked.iter().copied().filter(|id| !undecided.contains(id)).collect();
        let mut orders: BTreeMap<_, Vec<&ReplayCandidate>> = BTreeMap::new();
        let mut plan = Self { undecided, ..Self::default() };
        for letter in open {
            match &letter.order_key {
                Some(order_key) => orders.entry((letter.consumer, order_key)).or_default().push(letter),
                None if asked.contains(&letter.id) => plan.letters.push(letter.id),
                None => {}
            }
        }
        for line in orders.values_mut() {
            line.sort_by_key(|letter| letter.id);
            // A blocked dead letter follows its predecessor. One that failed on its own must be requested.
            let (mut goes_on, mut left) = (false, None);
            for letter in line {
                let is_asked = asked.contains(&letter.id);
                match left {
                    None if is_asked || (goes_on && letter.is_blocked) => {
                        plan.letters.push(letter.id);
                        goes_on = true;
                    }
                    None => left = Some(letter.id),
                    Some(first) if is_asked => plan.waiting.push((letter.id, first)),
                    Some(_) => {}
                }
            }
        }
        plan.letters.sort_unstable();
        plan
    }

    /// Moves all but the first `count` dead letters to `over_limit`.
    pub fn limit(&mut self, count: Option<usize>) {
        if let Some(count) = count.filter(|count| *count < self.letters.len()) {
            self.over_limit = self.letters.split_off(count);
        }
    }
}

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

/// Converts a row of `(id, consumer, order_key, reason)`.
impl From<(i64, i16, Option<Vec<u8>>, String)> for ReplayCandidate {
    fn from((id, consumer, order_key, reason): (i64, i16, Option<Vec<u8>>, String)) -> Self {
        let is_blocked = HeldState::of(&reason) == HeldState::Blocked;
        let may_be_done = may_be_done(&reason);
        Self { id, consumer: ConsumerId(consumer), order_key, is_blocked, may_be_done }
    }
}

/// Counts rows of `(is closed, is requested, state)`. The state is a closed dead letter's outcome, or an open one's
/// reason or [`STOPPED`].
impl FromIterator<(bool, bool, String)> for ReplayProgress {
    fn from_iter<I: IntoIterator<Item = (bool, bool, String)>>(letters: I) -> Self {
        let mut tally = Self::default();
        for (is_closed, is_asked, outcome) in letters {
            *match (is_closed, outcome.as_str()) {
                (true, REPLAYED) => &mut tally.replayed,
                (true, STALE) => &mut tally.stale,
                (true, APPLIED_ELSEWHERE) => &mut tally.elsewhere,
                (true, _) => &mut tally.closed,
                (false, _) if is_asked => &mut tally.waiting,
                (false, STOPPED) => &mut tally.cancelled,
                (false, reason) if HeldState::of(reason) == HeldState::Early => &mut tally.early,
                (false, _) => &mut tally.failed,
            } += 1;
        }
        tally
    }
}

/// Returns the `replay_error` for dead letters queued behind one whose replay failed.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn behind_failed(id: i64) -> String {
    format!("not tried: the replay of the earlier dead letter {id} failed")
}

/// Returns the ids of the open dead letters that match a selection, in ascending order.
///
/// # Errors
/// `Environment`.
pub async fn selected<DB: Store>(pool: &Pool<DB>, selection: &Selection) -> Result<Vec<i64>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::selected(&mut connection, selection)).await.map_err(unread)
}

/// Plans a replay without scheduling it.
///
/// # Errors
/// `Environment`.
pub async fn plan<DB: Store>(pool: &Pool<DB>, selection: &Selection) -> Result<ReplayPlan, Failure> {
    let mut connection = acquire(pool).await?;
    planned::<DB>(&mut connection, selection).await
}

async fn planned<DB: Store>(
    connection: &mut DB::Connection,
    selection: &Selection,
) -> Result<ReplayPlan, Failure> {
    let asked = within(DB::STATEMENT_TIMEOUT, DB::selected(connection, selection)).await.map_err(unread)?;
    let open = within(DB::STATEMENT_TIMEOUT, DB::standing(connection, &asked)).await.map_err(unread)?;
    let decided = !selection.letters.is_empty() || selection.reason.is_some();
    Ok(ReplayPlan::of(&asked.into_iter().collect(), &open, decided))
}

/// Schedules the selected dead letters for replay.
///
/// # Errors
/// `Environment` or `CommitUnknown`. Retrying is safe.
pub async fn request<DB: Store>(pool: &Pool<DB>, selection: &Selection) -> Result<ReplayPlan, Failure> {
    request_limited(pool, selection, ReplayLimits::default()).await
}

/// Schedules replays within `limits`.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn request_limited<DB: Store>(
    pool: &Pool<DB>,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<ReplayPlan, Failure> {
    let failed = |error| Failure::environment("scheduling replays", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let mut plan = planned::<DB>(connection, selection).await?;
    plan.limit(limits.count);
    if plan.letters.is_empty() {
        transaction.commit().await?;
        return Ok(plan);
    }
    let delays = (0..).map(|index| seconds(limits.delay(index)));
    let schedule: Vec<_> = plan.letters.iter().copied().zip(delays).collect();
    within(DB::STATEMENT_TIMEOUT, DB::schedule_replays(connection, &schedule)).await.map_err(failed)?;
    if !plan.over_limit.is_empty() {
        // Workers would otherwise continue past the limit with the blocked messages of the same keys.
        let mut following = within(DB::STATEMENT_TIMEOUT, DB::cancellable(connection, &plan.letters))
            .await
            .map_err(failed)?;
        following.retain(|id| plan.letters.binary_search(id).is_err());
        within(DB::STATEMENT_TIMEOUT, DB::stop_replays(connection, &following)).await.map_err(failed)?;
    }
    // Selecting a whole consumer does not confirm that any external call is safe to repeat.
    if selection.is_decided() {
        within(DB::STATEMENT_TIMEOUT, DB::note_decision(connection, &plan.letters)).await.map_err(failed)?;
    }
    record::<DB>(connection, "dlq replay", selection, &plan.letters).await?;
    transaction.commit().await?;
    Ok(plan)
}

/// Cancels the selected replays and those queued behind them, and returns their IDs. A running handler still finishes.
///
/// `stored` and `early` messages stay scheduled: that is how they are normally processed, and nothing would reschedule
/// them.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn cancel<DB: Store>(pool: &Pool<DB>, selection: &Selection) -> Result<Vec<i64>, Failure> {
    let failed = |error| Failure::environment("cancelling replays", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let selected =
        within(DB::STATEMENT_TIMEOUT, DB::selected(connection, selection)).await.map_err(failed)?;
    let scheduled =
        within(DB::STATEMENT_TIMEOUT, DB::cancellable(connection, &selected)).await.map_err(failed)?;
    let mut cancelled =
        within(DB::STATEMENT_TIMEOUT, DB::stop_replays(connection, &scheduled)).await.map_err(failed)?;
    cancelled.sort_unstable();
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
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn request_applied<DB: Store>(pool: &Pool<DB>, consumers: &[ConsumerId]) -> Result<usize, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let applied =
        within(DB::STATEMENT_TIMEOUT, DB::applied_since(connection, consumers)).await.map_err(unread)?;
    if applied.is_empty() {
        transaction.commit().await?;
        return Ok(0);
    }
    let open = within(DB::STATEMENT_TIMEOUT, DB::standing(connection, &applied)).await.map_err(unread)?;
    let plan = ReplayPlan::of(&applied.iter().copied().collect(), &open, true);
    within(DB::STATEMENT_TIMEOUT, DB::request_replays(connection, &plan.letters))
        .await
        .map_err(|error| Failure::environment("requesting replays", error))?;
    transaction.commit().await?;
    Ok(applied.len())
}

/// Makes a consumer's automatic retries due now. Leaves those alone that have not failed since they were scheduled, which
/// are due soon or at the rate that an operator chose.
///
/// # Errors
/// `Environment`.
pub async fn retry_now<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    within(DB::STATEMENT_TIMEOUT, DB::retry_now(&mut *acquire(pool).await?, consumer))
        .await
        .map_err(|error| Failure::environment("rescheduling retries", error))
}

/// Schedules the retries that an older worker dropped before the end of `window`. Returns how many `failed` dead letters
/// have no retry.
///
/// # Errors
/// `Environment`.
pub async fn resume_retries<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    window: Duration,
) -> Result<i64, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::resume_retries(&mut connection, consumer, seconds(window)))
        .await
        .map_err(|error| Failure::environment("resuming retries", error))
}

/// The order keys of a broker's ordering units sort below this, and those of message keys above it.
pub(crate) const UNIT_KEYS_END: [u8; 6] = [0, 0, 0, 0, 0, 1];

/// Takes dead letters out of the order of their broker's unit. An older worker leaves them in it when it parks a stored
/// message, which would block the whole unit.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn release_units<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    within(DB::STATEMENT_TIMEOUT, DB::release_units(transaction.connection(), consumer))
        .await
        .map_err(|error| Failure::environment("unblocking a queue", error))?;
    transaction.commit().await
}

/// Closes dead letters permanently without applying them. An order key is unblocked once all its dead letters are
/// closed.
///
/// # Errors
/// `Configuration` if one has an external call in progress, which would go unrecorded. Nothing is dropped in that case.
/// Otherwise `Environment` or `CommitUnknown`.
pub async fn drop_letters<DB: Store>(pool: &Pool<DB>, selection: &Selection) -> Result<Vec<i64>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let selected =
        within(DB::STATEMENT_TIMEOUT, DB::selected(connection, selection)).await.map_err(unread)?;
    let called =
        within(DB::STATEMENT_TIMEOUT, DB::called_now(connection, &selected)).await.map_err(unread)?;
    if let Some(letter) = called {
        let text = format!(
            "dead letter {letter} has an external call in progress, so nothing was dropped; retry when its \
             lease expires"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    let mut dropped = Vec::new();
    for id in selected {
        if close::<DB>(connection, id, DROPPED).await? {
            versions::pass_over::<DB>(connection, id).await?;
            dropped.push(id);
        }
    }
    within(DB::STATEMENT_TIMEOUT, DB::drop_calls(connection, &dropped))
        .await
        .map_err(|error| Failure::environment("resolving the external calls of dead letters", error))?;
    record::<DB>(connection, "dlq drop", selection, &dropped).await?;
    transaction.commit().await?;
    Ok(dropped)
}

/// Closes a dead letter in an open transaction, and unblocks its order key if it was the last open one. Returns `false`
/// if it was already closed.
///
/// # Errors
/// `Environment`.
pub async fn close<DB: Store>(
    connection: &mut DB::Connection,
    id: i64,
    outcome: &str,
) -> Result<bool, Failure> {
    within(DB::STATEMENT_TIMEOUT, DB::close(connection, id, outcome))
        .await
        .map_err(|error| Failure::environment("closing a dead letter", error))
}

async fn record<DB: Store>(
    connection: &mut DB::Connection,
    action: &str,
    selection: &Selection,
    letters: &[i64],
) -> Result<(), Failure> {
    let Selection { consumer, reason, topic, .. } = selection;
    let details: Value = json!({ "letters": letters, "reason": reason, "topic": topic });
    audit::record::<DB>(connection, action, consumer.as_deref(), &details).await
}

/// Returns the replay progress of these dead letters.
///
/// # Errors
/// `Environment`.
pub async fn tally<DB: Store>(pool: &Pool<DB>, letters: &[i64]) -> Result<ReplayProgress, Failure> {
    let mut connection = acquire(pool).await?;
    let mut tally =
        within(DB::STATEMENT_TIMEOUT, DB::tally(&mut connection, letters)).await.map_err(unread)?;
    // Stored messages are deleted once applied, so count missing rows as replayed.
    let ReplayProgress { waiting, replayed, elsewhere, stale, early, closed, failed, cancelled } = tally;
    let there = waiting + replayed + elsewhere + stale + early + closed + failed + cancelled;
    tally.replayed += u64::try_from(letters.len()).unwrap_or(u64::MAX).saturating_sub(there);
    Ok(tally)
}

/// Records a failed replay. The dead letter stays open, and the replays queued behind it are cancelled. Its reason
/// changes only if it was `early` or `blocked`, or if its effects may now exist. It is retried after `retry_in`, unless
/// an operator has cancelled that.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn failed<DB: Store>(
    pool: &Pool<DB>,
    id: i64,
    reason: Reason,
    error: &str,
    retry_in: Option<Duration>,
) -> Result<(), Failure> {
    let failed = |error| Failure::environment("recording a failed replay", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let error = storable(error);
    let noted = DB::replay_failed(transaction.connection(), id, reason, &error, retry_in.map(seconds));
    within(DB::STATEMENT_TIMEOUT, noted).await.map_err(failed)?;
    transaction.commit().await
}

/// Turns a stored message into an ordinary dead letter. If it `blocks`, later messages with its order key wait
/// behind it.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn mark_dead<DB: Store>(
    pool: &Pool<DB>,
    id: i64,
    reason: Reason,
    error: &str,
    attempts: u32,
    retry_in: Option<Duration>,
    blocks: bool,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let error = storable(error);
    let marked =
        DB::mark_dead(transaction.connection(), id, reason, &error, attempts, retry_in.map(seconds), blocks);
    within(DB::STATEMENT_TIMEOUT, marked)
        .await
        .map_err(|error| Failure::environment("parking a stored message", error))?;
    transaction.commit().await
}

/// Releases a message after a failed attempt, records `attempts` and `error`, and schedules a retry after `delay`.
///
/// # Errors
/// `Environment` or `CommitUnknown`. It then becomes due when its lease expires, and the attempt is not counted.
pub async fn try_later<DB: Store>(
    pool: &Pool<DB>,
    id: i64,
    attempts: u32,
    error: &str,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let error = storable(error);
    within(
        DB::STATEMENT_TIMEOUT,
        DB::try_later(transaction.connection(), id, attempts, &error, seconds(delay)),
    )
    .await
    .map_err(|error| Failure::environment("rescheduling a stored message", error))?;
    transaction.commit().await
}

pub(super) fn seconds(span: Duration) -> i32 {
    i32::try_from(span.as_secs()).unwrap_or(i32::MAX)
}

fn unread(error: sqlx::Error) -> Failure {
    Failure::environment("reading the dead letters", error)
}

/// The SQL for replays.
pub trait ReplayStore: Database {
    /// Locks the rows that closing a dead letter will write. A transaction that reads from one snapshot needs this
    /// first, or any update during its handler, such as a lease renewal, would fail it.
    fn lock_for_replay(
        _connection: &mut Self::Connection,
        _id: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns whether a consumer has an open `early` dead letter with no replay scheduled.
    fn has_unscheduled_early(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns whether ordered messages from a queue are stored without blocking their order key.
    fn has_stored(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        source: &str,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns the partitions of a topic that have stored messages waiting.
    fn stored_partitions(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &str,
    ) -> impl Future<Output = sqlx::Result<Vec<i32>>> + Send;

    /// Returns the ids of the open dead letters that match a selection, in ascending order.
    fn selected(
        connection: &mut Self::Connection,
        selection: &Selection,
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    /// Returns the open dead letters among `letters`, and all other open ones with the same order keys.
    fn standing(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<ReplayCandidate>>> + Send;

    /// Returns these consumers' open dead letters that have a reason in `CLOSED_BY_RESENDING`, were never replayed or
    /// only retried automatically, and whose key was claimed in the last hour. Keys are retained for at least a day, so the replay still finds the key.
    fn applied_since(
        connection: &mut Self::Connection,
        consumers: &[ConsumerId],
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    /// Makes these dead letters due for replay now.
    fn request_replays(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Schedules replays, given as pairs of an ID and a delay in seconds.
    fn schedule_replays(
        connection: &mut Self::Connection,
        schedule: &[(i64, i32)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns those of `letters` that are scheduled, and the dead letters that would be replayed after them in key
    /// order.
    fn cancellable(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    /// Unschedules open dead letters, marks them [`STOPPED`] and withdraws any decision to repeat a call. Returns their
    /// IDs.
    fn stop_replays(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    /// See [`retry_now`].
    fn retry_now(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// See [`resume_retries`].
    fn resume_retries(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        window_seconds: i32,
    ) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Records the time at which an operator explicitly requested these replays.
    fn note_decision(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks a dead letter's order key, closes the dead letter, and unblocks the key if no open one remains. Returns
    /// whether the dead letter was open.
    fn close(
        connection: &mut Self::Connection,
        id: i64,
        outcome: &str,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Makes an open dead letter `early` at this place in its sequence, and takes it out of the order of its message
    /// key.
    fn mark_early(
        connection: &mut Self::Connection,
        id: i64,
        place: (&[u8], i64),
        error: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the replay progress of these dead letters.
    fn tally(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<ReplayProgress>> + Send;

    /// Records a failed replay, and unschedules the later replays with its order key.
    fn replay_failed(
        connection: &mut Self::Connection,
        id: i64,
        reason: Reason,
        error: &str,
        retry_in: Option<i32>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Turns a stored message into a dead letter.
    fn mark_dead(
        connection: &mut Self::Connection,
        id: i64,
        reason: Reason,
        error: &str,
        attempts: u32,
        retry_in: Option<i32>,
        blocks: bool,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// See [`release_units`].
    fn release_units(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records the attempt count and error, and makes the row due in `seconds`.
    fn try_later(
        connection: &mut Self::Connection,
        id: i64,
        attempts: u32,
        error: &str,
        seconds: i32,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter(id: i64, order: Option<u8>, is_blocked: bool) -> ReplayCandidate {
        let order_key = order.map(|order| vec![order]);
        ReplayCandidate { id, consumer: ConsumerId(1), order_key, is_blocked, may_be_done: false }
    }

    fn plan(asked: &[i64], open: &[ReplayCandidate]) -> (Vec<i64>, Vec<(i64, i64)>) {
        let plan = ReplayPlan::of(&asked.iter().copied().collect(), open, false);
        (plan.letters, plan.waiting)
    }

    #[test]
    fn letters_without_an_order_are_replayed_as_asked() {
        let open = [letter(3, None, false), letter(1, None, false)];
        assert_eq!(plan(&[3, 1], &open), (vec![1, 3], vec![]));
        assert_eq!(plan(&[3], &open), (vec![3], vec![]));
    }

    #[test]
    fn what_was_parked_behind_a_letter_goes_with_it() {
        let open = [letter(1, Some(7), false), letter(2, Some(7), true), letter(3, Some(7), true)];
        assert_eq!(plan(&[1], &open), (vec![1, 2, 3], vec![]));
    }

    #[test]
    fn what_failed_by_itself_is_not_replayed_unasked_and_holds_up_what_follows() {
        let open = [
            letter(1, Some(7), false),
            letter(2, Some(7), true),
            letter(3, Some(7), false),
            letter(4, Some(7), true),
        ];
        assert_eq!(plan(&[1], &open), (vec![1, 2], vec![]));
        assert_eq!(plan(&[1, 4], &open), (vec![1, 2], vec![(4, 3)]));
        assert_eq!(plan(&[1, 3], &open), (vec![1, 2, 3, 4], vec![]));
    }

    #[test]
    fn a_letter_behind_another_waits_for_it() {
        let open = [letter(1, Some(7), false), letter(2, Some(7), true), letter(5, Some(8), false)];
        assert_eq!(plan(&[2, 5], &open), (vec![5], vec![(2, 1)]));
    }

    #[test]
    fn what_may_be_done_already_is_replayed_only_when_somebody_names_it() {
        let late = ReplayCandidate { may_be_done: true, ..letter(1, Some(7), false) };
        let open = [late, letter(2, Some(7), true), letter(3, None, false)];
        let asked = BTreeSet::from([1, 2, 3]);
        let unnamed = ReplayPlan::of(&asked, &open, false);
        assert_eq!((unnamed.letters, unnamed.waiting, unnamed.undecided), (vec![3], vec![(2, 1)], vec![1]));
        let named = ReplayPlan::of(&asked, &open, true);
        assert_eq!((named.letters, named.waiting, named.undecided), (vec![1, 2, 3], vec![], vec![]));
    }

    #[test]
    fn the_same_order_of_two_consumers_is_two_orders() {
        let other = ReplayCandidate { consumer: ConsumerId(2), ..letter(1, Some(7), false) };
        assert_eq!(plan(&[2], &[other, letter(2, Some(7), false)]), (vec![2], vec![]));
    }
}
