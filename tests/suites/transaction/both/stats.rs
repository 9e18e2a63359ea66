//! Table statistics for operators.

use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::Selection;
use handstamp_inbox::dead_letters::replays::drop_letters;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::status::inbox_stats::{ConsumerStats, inbox_stats};

use super::{execute, in_dialect, insert_keys, new_database};

const CREDITS: ConsumerId = ConsumerId(1);
const AUDIT: ConsumerId = ConsumerId(2);
/// More than there are.
const PAGES: u32 = 2_000;

#[tokio::test]
async fn an_empty_inbox_counts_zero() {
    let database = new_database().await;
    let table_counts = inbox_stats(&database.pool, PAGES).await.unwrap();
    assert!(table_counts.counted && table_counts.consumers.is_empty(), "{table_counts:?}");
}

#[tokio::test]
async fn keys_are_counted_for_each_consumer_with_the_oldest() {
    let database = new_database().await;
    for (consumer, count, at) in [(CREDITS, 30, 500), (CREDITS, 3, 400), (AUDIT, 2, 100)] {
        insert_keys(&database, consumer, count, ProcessedAt(at)).await;
    }
    let table_counts = inbox_stats(&database.pool, PAGES).await.unwrap();
    assert!(table_counts.counted);
    let share = |consumer| {
        let ConsumerStats { keys, oldest, .. } = table_counts.consumers[&consumer];
        (keys, oldest)
    };
    assert_eq!(share(CREDITS), (33, Some(ProcessedAt(400))));
    assert_eq!(share(AUDIT), (2, Some(ProcessedAt(100))));
}

#[tokio::test]
async fn dead_letters_are_counted_by_reason_while_they_are_open() {
    let database = new_database().await;
    let consumers = "INSERT INTO {consumers} (id, name, key_definition, handler)
                     VALUES (1, 'credits', 'position', 'credit'), (2, 'audit', 'position', 'audit')";
    execute(&database, consumers).await;
    for (offset, (consumer, reason)) in
        (0..).zip([(1, "failed"), (1, "failed"), (1, "key"), (1, "key"), (2, "key")])
    {
        let letter = format!(
            r#"INSERT INTO {{dead_letters}} (consumer, reason, error, attempts, cluster, topic, partition, "offset", headers)
               VALUES ({consumer}, '{reason}', 'error', 1, 'cluster', 'deposits', 0, {offset}, <headers>)"#
        );
        execute(&database, &in_dialect(&letter, "evt")).await;
    }
    let closed = Selection { letters: vec![4, 5], ..Selection::default() };
    assert_eq!(drop_letters(&database.pool, &closed).await.unwrap().ids, [4, 5]);
    let blocked = "INSERT INTO {blocked} (consumer, order_key) VALUES (2, <key>), (2, <bytes>)";
    execute(&database, &in_dialect(blocked, "evt")).await;

    let table_counts = inbox_stats(&database.pool, PAGES).await.unwrap();
    let letters = [("failed".to_owned(), 2), ("key".to_owned(), 1)].into();
    assert_eq!(table_counts.consumers[&CREDITS], ConsumerStats { letters, ..ConsumerStats::default() });
    assert_eq!(table_counts.consumers[&AUDIT], ConsumerStats { blocked: 2, ..ConsumerStats::default() });
}
