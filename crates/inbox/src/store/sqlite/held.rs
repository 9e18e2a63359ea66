use sqlx::SqliteConnection;

use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::{DeadLetter, letters};
use crate::store::sql::sql;
use handstamp_flow::queue::{Page, Scan};

/// Whether the row `d` has no open predecessor.
macro_rules! is_head {
    () => {
        "NOT EXISTS (SELECT 1 FROM handstamp_dead_letters b
                     WHERE b.consumer = d.consumer AND b.order_key = d.order_key AND b.closed_at IS NULL AND b.id < d.id)"
    };
}

pub(super) async fn heads(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    order_keys: &[Vec<u8>],
) -> sqlx::Result<Vec<i64>> {
    let mut heads = Vec::new();
    for order_key in order_keys {
        let head = sqlx::query_scalar(
            "SELECT min(id) FROM handstamp_dead_letters
             WHERE consumer = ?1 AND order_key = ?2 AND closed_at IS NULL",
        );
        let head: Option<i64> = head.bind(consumer.0).bind(order_key).fetch_one(&mut *connection).await?;
        heads.extend(head);
    }
    Ok(heads)
}

pub(super) async fn scan_due(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    scan: Scan,
) -> sqlx::Result<Page> {
    let page = sqlx::query_as(concat!(
        "SELECT d.id, ", is_head!(), " FROM handstamp_dead_letters d
         WHERE d.consumer = ?1 AND d.id > ?2 AND d.id <= ?3 AND d.replay_at <= unixepoch() AND d.closed_at IS NULL
         AND d.attempts = 0 AND d.replays = 0 ORDER BY d.id LIMIT ?4"
    ));
    let limit = i64::try_from(scan.limit).unwrap_or(i64::MAX);
    page.bind(consumer.0).bind(scan.after).bind(scan.until).bind(limit).fetch_all(connection).await
}

pub(super) async fn lease_held(
    connection: &mut SqliteConnection,
    ids: &[i64],
    seconds: i32,
) -> sqlx::Result<Vec<DeadLetter>> {
    let due = sql(concat!(
        letters!(),
        "WHERE d.id {in $1} AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND ",
        is_head!(),
        " ORDER BY d.id"
    ));
    let due: Vec<DeadLetter> = due.bind_list(ids).fetch_all(connection).await?;
    let ids: Vec<_> = due.iter().map(|letter| letter.id).collect();
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now + $2}, taken = max(taken, 1) WHERE id {in $1}")
    .bind_list(ids)
    .bind(seconds)
    .execute(connection)
    .await?;
    Ok(due)
}
