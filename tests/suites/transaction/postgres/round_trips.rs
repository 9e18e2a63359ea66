use std::future::pending;

use handstamp::Disposition::{Applied, Duplicate};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::transaction::Connections;
use handstamp_tests::Proxy;
use sqlx::postgres::PgPoolOptions;

use super::both::handlers::{Credits, record};
use super::{effects, execute, new_database};
use crate::database::server;
use crate::messages::{Assigned, message, message_at, run_alone};

#[tokio::test]
async fn a_message_costs_two_round_trips_besides_its_handlers() {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    let consumer = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&pool, &consumer).await;
    let connections = Connections::keeping(&pool);
    let mut costs = Vec::new();
    // The first prepares the statements on its connection, the second asks for its settings.
    for (event, offset, expected) in [
        ("evt-1", 0, Applied),
        ("evt-2", 1, Applied),
        ("evt-3", 2, Applied),
        // The first duplicate prepares the comparison of payloads.
        ("evt-3", 3, Duplicate),
        ("evt-3", 4, Duplicate),
        // The first that is redelivered prepares another claim.
        ("evt-1", 0, Duplicate),
        ("evt-2", 1, Duplicate),
    ] {
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::Log(vec![assigned.tracking(5.min(offset + 1))]),
            task: Task::Apply,
            ..Batch::direct()
        };
        let before = proxy.round_trips();
        let message = message_at(event, offset);
        let done = run_alone(&consumer, &connections, &message, &batch, pending()).await;
        assert_eq!(done.expect("the server answers"), expected);
        costs.push(proxy.round_trips() - before);
    }
    assert_eq!(costs[2], 3, "one statement is the handler's");
    assert_eq!(costs[4], 3, "a duplicate has its payloads compared");
    assert_eq!(costs[6], 5, "a redelivery needs the general claim too");
}

#[tokio::test]
async fn a_batch_costs_the_same_round_trips_whatever_its_size() {
    // The first hundred calls are each followed by a check.
    const SIZE: i64 = 50;
    let database = new_database().await;
    // A deferrable constraint costs one more.
    execute(&database, "DROP TABLE child").await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    let consumer = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&pool, &consumer).await;
    let connections = Connections::keeping(&pool);
    let mut costs = Vec::new();
    for first in [0, SIZE, 2 * SIZE] {
        let messages: Vec<_> =
            (first..first + SIZE).map(|offset| message_at(&format!("evt-{offset}"), offset)).collect();
        let messages: Vec<_> = messages.iter().collect();
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::Log(vec![assigned.tracking(first + SIZE)]),
            task: Task::Apply,
            ..Batch::direct()
        };
        let before = proxy.round_trips();
        consumer.run(&connections, &messages, &batch, Box::pin(pending())).await.expect("all are applied");
        costs.push(proxy.round_trips() - before);
    }
    assert_eq!(costs[2], 3 + 50, "one statement of the handler for each message");
}

#[tokio::test]
async fn a_connection_returns_to_the_pool_outside_any_transaction() {
    let database = new_database().await;
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .connect_with(server().database(database.name()))
        .await
        .unwrap();
    let consumer = Consumer::of::<Credits>(&());
    Assigned::new(&pool, &consumer).await.run(&consumer, &message_at("evt-1", 0)).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    record("the application's", &mut transaction).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(effects(&database).await, ["evt-1", "the application's"]);
}

#[tokio::test]
async fn a_queues_message_costs_two_round_trips_besides_its_handlers() {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    let consumer = Consumer::of::<Credits>(&());
    Assigned::new(&pool, &consumer).await;
    let (connections, mut cost) = (Connections::keeping(&pool), 0);
    for event in ["evt-1", "evt-2", "evt-3"] {
        let (batch, before) =
            (Batch { origin: Origin::Queue("deposits".into()), ..Batch::direct() }, proxy.round_trips());
        assert_eq!(
            run_alone(&consumer, &connections, &message(event), &batch, pending()).await.unwrap(),
            Applied
        );
        cost = proxy.round_trips() - before;
    }
    assert_eq!((cost, effects(&database).await.len()), (3, 3));
}
