//! The statement that inserts many events.

use handstamp::Record;
use sqlx::AssertSqlSafe;

use super::both::number;
use super::both::timers::OUTBOX;
use super::{execute, new_database};

#[tokio::test]
async fn a_lagging_sequence_neither_loses_nor_reorders_events() {
    let database = new_database().await;
    for (destination, table) in [("kafka", "handstamp.outbox"), ("queue", "handstamp.sink_outbox")] {
        let record = |id: &str| Record::to("orders").via(destination).key("k").event_id(id);
        let mut transaction = database.pool.begin().await.unwrap();
        OUTBOX.publish_all(&mut transaction, ["sent", "sent", "old"].map(record)).await.unwrap();
        transaction.commit().await.unwrap();
        // The third id from now on is taken.
        let rewind =
            format!("DELETE FROM {table} WHERE event_id = 'sent'; ALTER TABLE {table} ALTER id RESTART");
        execute(&database, &rewind).await;
        let mut transaction = database.pool.begin().await.unwrap();
        OUTBOX.publish(&mut transaction, record("a")).await.unwrap();
        OUTBOX.publish_all(&mut transaction, ["a", "b", "c"].map(record)).await.unwrap();
        transaction.commit().await.unwrap();
        let select = AssertSqlSafe(format!("SELECT event_id FROM {table} ORDER BY id"));
        let ids: Vec<String> = sqlx::query_scalar(select).fetch_all(&database.pool).await.unwrap();
        assert_eq!(ids, ["a", "old", "a", "b", "c"], "{destination}");
    }
    assert_eq!(number(&database, "SELECT count(DISTINCT shard) FROM {outbox}").await, 1);
}

#[tokio::test]
async fn publishing_needs_no_privilege_to_read() {
    let database = new_database().await;
    let mut transaction = database.pool.begin().await.unwrap();
    sqlx::query("SET LOCAL ROLE pg_write_all_data").execute(&mut *transaction).await.unwrap();
    OUTBOX.publish_all(&mut transaction, vec![Record::to("orders"); 3]).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(number(&database, "SELECT count(*) FROM {outbox}").await, 3);
}
