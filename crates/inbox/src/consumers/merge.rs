//! Hands a job handler's work and history to the consumer that it has become by an unannounced rename.

use serde_json::json;
use sqlx::Pool;

use super::progress::moves::begin_long;
use super::{Edit, apply_edit, forget_stopped_workers, queues};
use crate::calls;
use crate::db::{Consumer, Fragments, Timed as _, audit, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::keys::layout::{self, InboxLayout};
use crate::transaction::{HOUSEKEEPING, TransactionStore};
use crate::waiting::job_state::IS_PERIOD;
use crate::waiting::transitions;

const STEP: &str = "merging the consumers";

/// The names of a consumer's timers, and of the unfinished jobs that its timers have become.
const NAMES: Fragments = &[(
    "names consumer",
    "SELECT name FROM handstamp.timers WHERE consumer = {consumer} AND name IS NOT NULL
     UNION ALL
     SELECT timer_name FROM handstamp.dead_letters
     WHERE consumer = {consumer} AND timer_name IS NOT NULL AND closed_at IS NULL
       AND (replay_at IS NOT NULL OR failed_build IS NOT NULL) AND NOT {is_period}",
)];

/// What [`merge`] moves.
#[derive(Clone, Copy, Debug)]
pub struct Merged {
    /// Jobs and dead letters, open or closed.
    pub rows: u64,
    pub timers: u64,
    pub keys: u64,
    /// The open rows and the timers that stay, because the new consumer has their ids or names.
    pub left: u64,
}

/// Moves the jobs and timers of `old` to `new`, with its keys and results, and releases it. Unless `is_confirmed`, it rolls that back.
/// No worker may be running `old`.
///
/// # Errors
/// `Configuration` if an id would mean something else to `new`, or a call could be repeated.
pub async fn merge<DB: TransactionStore>(
    pool: &Pool<DB>,
    [old, new]: [&Consumer; 2],
    is_confirmed: bool,
) -> Result<Merged, Failure> {
    let mut transaction = begin_long(pool).await?;
    let connection = transaction.connection();
    // Starting a call locks the consumer's row, so no call can start after this.
    apply_edit::<DB>(connection, old.id, Edit::Owner).await?;
    if let Some(obstacle) = obstacle::<DB>(connection, old, new).await? {
        let text = format!("`{}` cannot be merged into `{}`: {obstacle}", old.name, new.name);
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    // The calls that an operator has resolved still guard their event keys.
    calls::rename_calls::<DB>(connection, old.id, &new.name).await?;
    let mut run = async |statement| {
        sql(statement).bind(old.id.0).bind(new.id.0).execute(connection).timed_by(HOUSEKEEPING, STEP).await
    };
    let keys = run("
        INSERT INTO handstamp.inbox (at, consumer, key, fingerprint, canonical, message_key)
        SELECT at, $2, key, fingerprint, canonical, message_key FROM handstamp.inbox WHERE consumer = $1 ON CONFLICT DO NOTHING")
    .await?;
    run("
        INSERT INTO handstamp.results (consumer, at, event_key, result, caller)
        SELECT $2, at, event_key, result, caller FROM handstamp.results WHERE consumer = $1 ON CONFLICT DO NOTHING")
    .await?;
    run("
        INSERT INTO handstamp.blocked (consumer, order_key)
        SELECT $2, order_key FROM handstamp.blocked WHERE consumer = $1 ON CONFLICT DO NOTHING")
    .await?;
    run("UPDATE handstamp.leases SET consumer = $2 WHERE consumer = $1").await?;
    run("DELETE FROM handstamp.results WHERE consumer = $1 AND consumer <> $2").await?;
    run("DELETE FROM handstamp.inbox WHERE consumer = $1 AND consumer <> $2").await?;
    // The next sweep must not report the older keys as a fault.
    run("UPDATE handstamp.sweeps SET oldest = NULL WHERE consumer IN ($1, $2)").await?;
    // A name that both have stands for one piece of work, which the new consumer has set last.
    let shared: Vec<String> = sql(expand!(
        "SELECT name FROM ({names $1}) AS old INTERSECT SELECT name FROM ({names $2}) AS new",
        NAMES,
        &[IS_PERIOD]
    ))
    .bind(old.id.0)
    .bind(new.id.0)
    .fetch_all(connection)
    .timed_by(HOUSEKEEPING, STEP)
    .await?;
    let timers =
        sql("UPDATE handstamp.timers SET consumer = $2 WHERE consumer = $1 AND (name {in $3}) IS NOT TRUE")
            .bind(old.id.0)
            .bind(new.id.0)
            .bind_list(&shared)
            .execute(connection)
            .timed_by(HOUSEKEEPING, STEP)
            .await?;
    let rows = transitions::move_rows::<DB>(connection, old.id, new.id, &shared)
        .timed_by(HOUSEKEEPING, STEP)
        .await?;
    let left: i64 = sql("
        SELECT (SELECT count(*) FROM handstamp.dead_letters WHERE consumer = $1 AND closed_at IS NULL)
             + (SELECT count(*) FROM handstamp.timers WHERE consumer = $1)")
    .bind(old.id.0)
    .fetch_one(connection)
    .timed_by(HOUSEKEEPING, STEP)
    .await?;
    if is_confirmed {
        forget_stopped_workers::<DB>(connection, old.id).await?;
        let details = json!({ "from": old.name, "rows": rows, "timers": timers, "keys": keys });
        audit::record::<DB>(connection, "consumers merge", Some(&new.name), &details).await?;
        transaction.commit().await?;
    } else {
        transaction.rollback().timed::<DB>(STEP).await?;
    }
    Ok(Merged { rows, timers, keys, left: left.unsigned_abs() })
}

async fn obstacle<DB: TransactionStore>(
    connection: &mut DB::Connection,
    old: &Consumer,
    new: &Consumer,
) -> Result<Option<&'static str>, Failure> {
    let mut reads_broker = false;
    for consumer in [old, new] {
        reads_broker |=
            !consumer.topics.is_empty() || !queues::read::<DB>(connection, consumer.id).await?.is_empty();
    }
    let (has_calls, has_versions): (bool, bool) = sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.leases WHERE consumer = $1 AND (open_calls > 0 OR confirmed) AND NOT dropped),
               EXISTS (SELECT 1 FROM handstamp.versions WHERE consumer = $1 AND entity < $2)")
    .bind(old.id.0)
    .bind(&[2_u8][..])
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await?;
    Ok(if old.id == new.id {
        Some("they are the same consumer")
    } else if reads_broker {
        Some("only job handlers can, and one of them reads a broker")
    } else if old.key_definition != new.key_definition {
        Some("their keys differ")
    } else if layout::split(&old.key_definition).1 != InboxLayout::Together {
        Some("they have `inbox = by_day`")
    } else if has_versions {
        Some("it has versions")
    } else if has_calls {
        Some(
            "it has external calls that may have taken effect, and the new name changes their idempotency keys; resolve them first",
        )
    } else {
        None
    })
}
