//! The steps that earlier manuals gave for a service with its own inbox table. Users' scripts still run them.

use handstamp::Disposition::{Applied, Duplicate};
use handstamp::{Kafka, Notice, Worker};
use handstamp_tests::{Record, Running, TestTopic, kafka_brokers, unique};

use crate::runner::{CliRunner, migrated};

const COPY: &str = r"
INSERT INTO handstamp.inbox (consumer, key, at)
SELECT c.id,
       CASE WHEN octet_length(k.key) <= 65 THEN k.key ELSE '\x05'::bytea || sha256(k.key) END,
       (extract(epoch FROM k.processed_at) - extract(epoch FROM timestamptz '2020-01-01 00:00:00+00'))::int4
FROM (SELECT '\x02'::bytea || convert_to(event_id, 'UTF8') AS key, processed_at FROM processed_messages) AS k,
     handstamp.consumers c
WHERE c.name = 'wallet-credits'
ON CONFLICT DO NOTHING";

mod service {
    use handstamp::idempotent;
    use sqlx::PgConnection;

    #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
    pub async fn credit(conn: &mut PgConnection) -> sqlx::Result<()> {
        sqlx::query("SELECT 1").execute(conn).await.map(drop)
    }
}

/// One id is longer than what is stored as it is.
fn id(number: usize) -> String {
    if number == 3 { "long".repeat(30) } else { format!("evt-{number}") }
}

#[tokio::test]
async fn adopting_a_legacy_table_applies_nothing_twice() {
    let (database, topic, group) = (migrated().await, TestTopic::create(1).await, unique("wallet-service"));
    topic.produce_all((0..6).map(|number| Record::new("{}").header("event_id", id(number)))).await;
    // It had applied four events when it was stopped, and committed two.
    topic.commit_offset(&group, 0, 2).await;
    let pool = database.pool();
    sqlx::raw_sql("CREATE TABLE processed_messages (event_id text PRIMARY KEY, processed_at timestamptz)")
        .execute(pool)
        .await
        .expect("a table can be made");
    for number in 0..4 {
        let insert = sqlx::query("INSERT INTO processed_messages VALUES ($1, now() - interval '1 hour')");
        insert.bind(id(number)).execute(pool).await.expect("a row can be written");
    }

    let worker = Worker::builder(pool.clone())
        .kafka(Kafka::new(kafka_brokers()))
        .group_for::<service::credit>(&*group);
    let mut worker = Running::start(worker.consume::<service::credit>(topic.name()));
    let limit = std::time::Duration::from_secs(30);
    let refused = worker.next(limit, |notice| matches!(notice, Notice::PartitionRefused { .. })).await;
    let Notice::PartitionRefused { reason, .. } = refused else { panic!("{refused:?}") };

    let copied = sqlx::query(COPY).execute(pool).await.expect("it runs as written");
    assert_eq!(copied.rows_affected(), 4);
    let cli = CliRunner::on(&database.url()).and_kafka();
    cli.paste(&reason, "handstamp progress adopt", "--yes").await.done();
    let done = worker.until_done(4).await;
    worker.stop().await.expect("a clean stop");
    let became: Vec<_> = done.iter().map(|(position, disposition)| (position.offset, *disposition)).collect();
    assert_eq!(became, [(2, Duplicate), (3, Duplicate), (4, Applied), (5, Applied)]);
}
