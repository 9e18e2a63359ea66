//! A message finds the retries that precede it, however many messages have failed.

use handstamp::{Message, Position};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::retries::EarlierRetries;

use super::handlers::Credits;
use super::{Store, execute, new_database, number};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, message_at};

/// Parks messages without a key in partition 0, with the ids `1..=rows` and a scheduled retry.
pub async fn park_many(database: &Database<Store>, assigned: &Assigned<Store>, rows: i64) {
    let task = Task::park_crashed(3);
    assigned.run_task(&Consumer::of::<Credits>(&()), &message_at("first", 0), task).await.unwrap();
    execute(database, "UPDATE {dead_letters} SET reason = 'failed', replay_at = parked_at").await;
    let copy = format!(
        r#"WITH RECURSIVE numbers (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM numbers WHERE n < {rows})
           INSERT INTO {{dead_letters}}
               (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", headers, replay_at)
           SELECT consumer, reason, '', attempts, cluster, topic, topic_id, 0, 1000 + n, headers, replay_at
           FROM numbers, {{dead_letters}}"#
    );
    execute(database, &copy).await;
}

/// Runs a message in partition 0. Returns the retries that it has to wait for.
pub async fn retries_before(assigned: &Assigned<Store>, key: Option<&str>) -> EarlierRetries {
    let mut message = Message::builder().header("event_id", "next").payload(r#"{"amount": 5}"#);
    if let Some(key) = key {
        message = message.key(key);
    }
    let message = message.position(Position::new(TOPIC, 0, 1)).build();
    let Err(failed) = assigned.run_batch(&Consumer::of::<Credits>(&()), [message], 2).await else {
        return EarlierRetries::default();
    };
    assert!(!failed.earlier_retries.is_empty(), "{failed:?}");
    failed.earlier_retries
}

async fn backlog(change: &str) -> (Database<Store>, Assigned<Store>) {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await;
    park_many(&database, &assigned, 2_500).await;
    execute(&database, &format!("UPDATE {{dead_letters}} SET {change}")).await;
    (database, assigned)
}

#[tokio::test]
async fn a_message_waits_for_all_retries_of_its_key() {
    let keyed =
        "partition = id % 2, message_key = (SELECT substr(headers, 5, 5) FROM {dead_letters} WHERE id = 1)";
    for (change, key, expected) in [
        ("overtaken = 2 * (id % 3)", None, 1..2_501),
        ("partition = 1 WHERE id < 2500", None, 2_500..2_501),
        ("topic = 'other' WHERE id < 2500", None, 2_500..2_501),
        ("replay_at = NULL WHERE id < 2500", None, 2_500..2_501),
        ("partition = 1", None, 0..0),
        ("overtaken = 0", Some(""), 0..0),
        (keyed, Some("event"), 1..2_501),
        (keyed, None, 0..0),
    ] {
        let (_database, assigned) = backlog(change).await;
        let EarlierRetries { ids: mut retries, rest } = retries_before(&assigned, key).await;
        assert!(retries.len() < 500, "{change}: read {} at once", retries.len());
        if let Some(mut rest) = rest {
            retries.extend(rest.scheduled(&Connections::of(&assigned.pool), usize::MAX).await.unwrap());
        }
        assert!(
            retries.iter().copied().eq(expected),
            "{change}: {} from {:?}",
            retries.len(),
            retries.first()
        );
    }
}

#[tokio::test]
async fn a_message_overtakes_all_failures_without_a_schedule() {
    let (database, assigned) = backlog("replay_at = NULL").await;
    assert_eq!(retries_before(&assigned, None).await.ids, [0; 0]);
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters} WHERE overtaken = 1").await, 2_500);
}
