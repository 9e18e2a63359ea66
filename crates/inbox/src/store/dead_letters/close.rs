//! Closes held messages, in the transaction that applies or drops them.

use std::time::Duration;

use super::order_keys;
use super::replays::{STOPPED, seconds};
use crate::failure::Failure;
use crate::store::Store;
use crate::store::sql::{Syntax, Timed as _, sql};

/// Closes applied messages, each with its outcome. Returns `false` if one was already closed.
///
/// `kept` are their successors that this worker has read ahead. They are leased, so that no other worker takes them.
pub(crate) async fn applied<DB: Store>(
    connection: &mut DB::Connection,
    ids: &[i64],
    outcomes: &[&str],
    kept: &[i64],
    lease: Duration,
) -> Result<bool, Failure> {
    let step = "closing held messages";
    if DB::SYNTAX == Syntax::Postgres {
        return sql("SELECT handstamp.close_held($1, $2, $3, $4, $5)")
            .bind_list(ids)
            .bind_list(outcomes)
            .bind_list(kept)
            .bind(lease.as_secs_f64())
            .bind(STOPPED)
            .fetch_one(connection)
            .timed::<DB>(step)
            .await;
    }
    let mut locked = order_keys::lock_all::<DB>(connection, ids).await?;
    let mut rest = ids;
    for equal in outcomes.chunk_by(PartialEq::eq) {
        let ids = rest.split_off(..equal.len()).unwrap_or_default();
        if !rows::<DB>(connection, ids, equal[0]).await? {
            return Ok(false);
        }
    }
    while let key @ Some(_) = locked.pop() {
        order_keys::release::<DB>(connection, key).await?;
    }
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now + $2}, taken = {greatest taken, 1}
        WHERE id {in $1} AND replay_at <= {now}")
    .bind_list(kept)
    .bind(seconds(lease))
    .execute(connection)
    .timed::<DB>(step)
    .await
    .map(|_| true)
}

/// Closes one message, and queues its successor or unblocks its order key. Returns `false` if it was already closed.
pub(super) async fn one<DB: Store>(
    connection: &mut DB::Connection,
    id: i64,
    outcome: &str,
) -> Result<bool, Failure> {
    let locked = order_keys::lock::<DB>(connection, id).await?;
    let was_open = rows::<DB>(connection, &[id], outcome).await?;
    order_keys::release::<DB>(connection, locked).await?;
    Ok(was_open)
}

/// Returns whether all rows were open. A stored message is deleted once it is applied.
async fn rows<DB: Store>(
    connection: &mut DB::Connection,
    ids: &[i64],
    outcome: &str,
) -> Result<bool, Failure> {
    let mut closed = 0;
    for statement in [
        "DELETE FROM handstamp.dead_letters
         WHERE id {in $1} AND reason = 'stored' AND $2 <> 'dropped' AND closed_at IS NULL",
        "UPDATE handstamp.dead_letters SET closed_at = {now}, outcome = $2, replay_at = NULL
         WHERE id {in $1} AND closed_at IS NULL",
    ] {
        let statement = sql(statement).persistent(false).bind_list(ids).bind(outcome);
        closed += statement.execute(connection).timed::<DB>("closing a dead letter").await?;
    }
    Ok(closed == ids.len() as u64)
}

/// Locks the rows that closing these messages will write. A transaction that reads from one snapshot needs this first,
/// or any update during its handler, such as a lease renewal, would fail it.
pub(crate) async fn lock<DB: Store>(connection: &mut DB::Connection, ids: &[i64]) -> Result<(), Failure> {
    order_keys::lock_all::<DB>(connection, ids).await?;
    sql("SELECT 1 FROM handstamp.dead_letters WHERE id {in $1} ORDER BY id {FOR UPDATE}")
        .persistent(false)
        .bind_list(ids)
        .execute(connection)
        .timed::<DB>("locking a dead letter")
        .await
        .map(drop)
}
