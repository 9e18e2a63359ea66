//! The one definition of when a waiting row may run: it is due, is first of its order key, and is not a retry whose unit
//! backs off.
//!
//! The lease (`transitions::lease`) and health (`backlog`) test all of `{may_run}`. Other places ask less, and need
//! attention when the definition changes:
//!
//! | Place | Asks | Must change if |
//! |---|---|---|
//! | The searches in `dispatch`, and the routine `poll` | Which rows are due, to suggest them | A row may run before it is due |
//! | [`may_follow`], `close_applied`, and the routine `close_held` | Whether a row may run under its predecessor's lease | A new condition also applies to successors |
//! | [`are_unchanged`], [`backs_off`], and the routines `count_runnable` and `claim_one` | Whether a lease still holds | A new condition must stop leased rows |
//!
//! A routine changes with a new migration. `schema/postgres.sql` has the current ones.

use super::{STOPPED, WaitingRow};
use crate::db::{ConsumerId, Fragments, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use crate::transaction::claim::LeasedJob;
use handstamp_flow::waiting::WaitingState;

/// Conditions on the row `d` of the consumer `:consumer`.
pub(crate) const MAY_RUN: Fragments = &[
    // The statement defines `first_id` through `first_of_key`. `IS TRUE` keeps the planner from choosing an index for this.
    ("may_run", "({is_due} AND (d.order_key IS NULL OR d.id = {first_id}) AND NOT {backs_off}) IS TRUE"),
    // A lease postpones the due time.
    ("is_due", "d.replay_at <= {now} AND d.closed_at IS NULL"),
    // A worker has it, or had it and died.
    ("is_taken", "d.taken > 0 AND d.replay_at IS NOT NULL"),
    // The indexes `dead_letters_due` and `dead_letters_turns` have this expression.
    ("is_retry", "(d.attempts > 0 OR d.replays > 0)"),
    // The condition of the index `dead_letters_keyed`.
    (
        "is_untried_with_key",
        "d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)",
    ),
    // The round-robin key of a row without an order key, as `dead_letters_turns` has it. `turn` is a hash of its key.
    (
        "share_key",
        "CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
              ELSE coalesce(d.turn, -1) END",
    ),
    // `dead_letters_turns` has the first condition. Tenants whose hashes collide have one `turn`.
    ("of_tenant name, turn", "d.turn < -1 AND {share_key} = {turn} AND d.tenant = {name}"),
    ("backs_off", "({is_retry} AND (d.order_key IS NULL OR d.source IS DISTINCT FROM 'apply') AND {share_key} IN ({keys_in_backoff}))"),
    (
        "keys_in_backoff",
        "SELECT coalesce(m.turn, m.partition, m.unit, -1) FROM handstamp.dead_letters m {indexed dead_letters_resting}
         WHERE m.consumer = :consumer AND m.unit_rests_until > {now} ORDER BY m.unit_rests_until",
    ),
    // The id of an order key's first row. That is its lowest, unless a job is taken: another with a lower id may commit
    // later, and must not run beside it.
    (
        "first_of_key key, floor",
        "coalesce(
             (SELECT b.id FROM handstamp.dead_letters b {indexed dead_letters_taken}
              WHERE b.consumer = :consumer AND b.order_key <= {key} AND b.closed_at IS NULL
                AND b.taken > 0 AND b.source = 'apply'
                AND (b.order_key, b.id + 0) >= ({key}, {start :consumer, {floor}})
              ORDER BY b.order_key, b.id + 0 LIMIT 1),
             {lowest_of_key :consumer, {key}, {floor}})",
    ),
    // With `=` instead of a range, the planner might walk the primary key.
    (
        "lowest_of_key consumer, key, floor",
        "(SELECT b.id FROM handstamp.dead_letters b {indexed dead_letters_order}
          WHERE b.consumer = {consumer} AND b.order_key <= {key} AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= ({key}, {start {consumer}, {floor}})
          ORDER BY b.order_key, b.id LIMIT 1)",
    ),
    // The id at which those searches start. The floor skips deleted rows, but must not skip a row that gained its order key
    // after the floor had passed it.
    (
        "start consumer, floor",
        "(SELECT CASE WHEN {floor} = 0 THEN 0 ELSE {least {floor}, (
             SELECT g.id FROM handstamp.dead_letters g
             WHERE g.consumer = {consumer} AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
             ORDER BY g.id + 0 LIMIT 1)} END)",
    ),
];

/// Returns whether a row may run once the previous row of its order key has closed. Closing that one makes a blocked row due.
pub(super) fn may_follow(row: &WaitingRow) -> bool {
    row.is_due || row.state == WaitingState::Blocked
}

/// Returns whether a row is a retry whose unit has begun to back off since it was leased.
pub(crate) async fn backs_off<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    id: i64,
) -> Result<bool, Failure> {
    sql(expand!(
        "-- :consumer, :id
         SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d WHERE d.id = :id AND {backs_off})",
        MAY_RUN
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(id)
    .fetch_one(connection)
    .timed::<DB>("checking held messages")
    .await
}

/// Shows whether another worker has tried a row since it was read.
///
/// A lease has no token column. A failure raises `replays` and taking an order key raises `overtaken`, so their sum serves as one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaseToken(i32);

impl LeaseToken {
    pub(crate) fn of(row: &WaitingRow) -> Self {
        Self(row.replays + row.overtaken)
    }

    pub(crate) fn of_job(self, id: i64) -> LeasedJob {
        LeasedJob { id, token: self.0 }
    }
}

/// Returns whether a locked row still has its [`revision`](WaitingRow::revision), if it had one.
pub(crate) async fn has_revision<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    revision: Option<i32>,
) -> sqlx::Result<bool> {
    let Some(revision) = revision else { return Ok(true) };
    sql("SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE id = $1 AND replays = $2)")
        .persistent(false)
        .bind(id)
        .bind(revision)
        .fetch_one(connection)
        .await
}

/// Returns whether rows may still run: no operator has stopped or postponed them, and no other worker has tried them.
pub(crate) async fn are_unchanged<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
    tokens: &[LeaseToken],
) -> Result<bool, Failure> {
    let count: i64 = sql("SELECT handstamp.count_runnable($1, $2, true, $3)")
        .sqlite(
            "SELECT count(*) FROM json_each($1) AS expected CROSS JOIN handstamp.dead_letters d
         ON d.id = expected.value
         WHERE closed_at IS NULL AND replays + overtaken = $2 ->> expected.key
           AND CASE WHEN replay_at IS NULL THEN reason IN ('blocked', 'early') AND replay_error IS NOT $3
                    ELSE taken > 0 OR replay_at <= {now} END",
        )
        .bind_list(ids)
        .bind_list(tokens.iter().map(|token| token.0).collect::<Vec<_>>())
        .bind(STOPPED)
        .fetch_one(connection)
        .timed::<DB>("checking held messages")
        .await?;
    Ok(usize::try_from(count) == Ok(ids.len()))
}
