//! The scan for due messages, while an open transaction keeps PostgreSQL from removing deleted rows.

use handstamp_flow::queue::Scan;
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::store::{MaintenanceStore as _, PostgresOnly as _};
use sqlx::AssertSqlSafe;

use super::{Connection, Store, execute, new_database};
use crate::messages::Assigned;

#[handstamp::idempotent(consumer = "stored", key = header("event_id"), mode = stored)]
async fn stored(conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

async fn index_entries_read(connection: &mut Connection) -> i64 {
    sqlx::query_scalar("SELECT pg_stat_get_xact_tuples_returned('handstamp.dead_letters_head'::regclass)")
        .fetch_one(connection)
        .await
        .unwrap()
}

#[tokio::test]
async fn a_scan_skips_the_deleted_rows_of_a_key_once() {
    let database = new_database().await;
    let consumer = Assigned::new(&database.pool, &Consumer::of::<stored>(&())).await.id;
    // The ids alternate between the key `a`, the key `b` and no key.
    let backlog = format!(
        "INSERT INTO handstamp.dead_letters
             (consumer, reason, error, attempts, source, payload_digest, headers, order_key, replay_at)
         SELECT {}, 'stored', '', 0, 'queue', sha256(int4send(n)), '', (ARRAY['a', 'b']::bytea[])[n % 3], now()
         FROM generate_series(1, 1200) AS n",
        consumer.0
    );
    sqlx::raw_sql(AssertSqlSafe(backlog)).execute(&database.pool).await.unwrap();
    let mut report = database.pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    sqlx::query("SELECT 1").execute(&mut *report).await.unwrap();
    execute(&database, "DELETE FROM {dead_letters} WHERE id <= 600").await;
    // The head of `b` waits for a retry, so the first row of `b` in the page is not its head.
    execute(&database, "UPDATE {dead_letters} SET replay_at = now() + interval '1 hour' WHERE id = 602")
        .await;

    let mut search = database.pool.begin().await.unwrap();
    Store::prepare_search(&mut search).await.unwrap();
    let before = index_entries_read(&mut search).await;
    let scan = Scan { after: 0, until: i64::MAX, limit: 500 };
    let page = Store::scan_due(&mut search, consumer, scan, 0).await.unwrap();
    let read = index_entries_read(&mut search).await - before;

    let due = (601..).filter(|id| *id != 602).take(500);
    assert_eq!(page, due.map(|id| (id, id == 601 || id % 3 == 0)).collect::<Vec<_>>());
    assert!((400..500).contains(&read), "the scan read {read} index entries to skip 400 deleted rows");
}
