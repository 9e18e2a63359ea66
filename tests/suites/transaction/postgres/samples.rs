//! Estimating inbox counts from a sample.

use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::status::inbox_stats::inbox_stats;

use super::{execute, insert_keys, new_database};

/// Of some 450 pages about 150 are drawn. Half as many, or half as many again, is six standard deviations away.
#[tokio::test]
async fn a_large_inbox_is_estimated_from_some_of_its_pages() {
    let database = new_database().await;
    for _ in 0..10 {
        insert_keys(&database, ConsumerId(1), 4_000, ProcessedAt(7)).await;
        insert_keys(&database, ConsumerId(2), 1_000, ProcessedAt(7)).await;
    }
    let whole = inbox_stats(&database.pool, 100_000).await.unwrap();
    assert!(whole.counted && whole.consumers[&ConsumerId(1)].keys == 40_000, "{whole:?}");
    let table_counts = inbox_stats(&database.pool, 150).await.unwrap();
    assert!(!table_counts.counted);
    let share = &table_counts.consumers[&ConsumerId(1)];
    assert!((20_000..60_000).contains(&share.keys), "{share:?}");
    assert_eq!(share.oldest, None, "an older one may not have been drawn");
    assert!(table_counts.consumers[&ConsumerId(2)].keys < 20_000, "{table_counts:?}");
}

#[tokio::test]
async fn an_empty_inbox_needs_no_sample() {
    let database = new_database().await;
    execute(&database, "VACUUM {inbox}").await;
    assert!(inbox_stats(&database.pool, 1).await.unwrap().counted);
}
