//! The migrations that rewrite what 0.1 stored, so that the product needs no reader for it.

use handstamp::migrate;
use handstamp_inbox::consumers::{self, Registration, progress};
use handstamp_inbox::db::ConsumerId;

use super::upgrades::tables_of;
use super::{execute, in_dialect};
use crate::messages::TOPIC;

/// The schema version of 0.2.0.
const RELEASED: usize = 74;

#[tokio::test]
async fn a_group_that_was_shared_keeps_only_its_confirmed_consumer() {
    let database = tables_of(RELEASED).await;
    let rows = r#"
        INSERT INTO {consumers} (id, name, key_definition, handler, "group", sole_group, topics)
        VALUES (2, 'confirmed', 'key', 'a', 'shared', 'shared', <topics>), (3, 'shared', 'key', 'b', 'shared', NULL, <topics>),
               (4, 'moved', 'key', 'c', 'shared', 'own', <topics>), (5, 'alone', 'key', 'd', 'lonely', NULL, <topics>);
        INSERT INTO {consumers} (id, name, key_definition, handler, "group") VALUES (6, 'elsewhere', 'key', 'e', 'shared')"#;
    execute(&database, &in_dialect(rows, "")).await;
    migrate(&database.pool).await.unwrap();

    let all = consumers::list(&database.pool).await.unwrap();
    let groups: Vec<_> =
        all.iter().filter(|consumer| consumer.id.0 > 1).flat_map(|consumer| &consumer.group).collect();
    assert_eq!(
        groups,
        ["lonely", "shared", "shared", "moved (unconfirmed)", "shared (unconfirmed)"],
        "in the order of their names"
    );
    let register = async |name, handler, group| {
        let registration = Registration {
            name,
            key_definition: "key",
            handler,
            group: Some(group),
            topics: &[TOPIC],
            beside: &[],
        };
        consumers::register(&database.pool, &registration).await.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(register("confirmed", "a", "shared").await, Ok(()));
    assert!(register("shared", "b", "shared").await.unwrap_err().contains("Remove `group_for`"));
    assert_eq!(register("shared", "another_service::b", "staging-shared").await, Ok(()));
    assert!(register("alone", "another_service::d", "alone").await.unwrap_err().contains("belongs to"));
}

#[tokio::test]
async fn a_partition_that_never_advanced_has_passed_its_start() {
    let database = tables_of(RELEASED).await;
    let rows = "UPDATE {progress} SET next = 5;
        INSERT INTO {progress} (consumer, topic, partition, cluster, topic_id, next, passed)
        VALUES (1, 'deposits', 1, 'cluster', <topic_id>, 3, 9)";
    execute(&database, &in_dialect(rows, "")).await;
    migrate(&database.pool).await.unwrap();
    let rows = progress::read(&database.pool, ConsumerId(1), TOPIC).await.unwrap();
    assert_eq!(rows.iter().map(|row| (row.next, row.passed)).collect::<Vec<_>>(), [(5, 5), (3, 9)]);
}
