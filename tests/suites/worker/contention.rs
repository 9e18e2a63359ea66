//! Handlers that share rows with each other and with the application.

use std::time::Duration;

use handstamp::{EventId, Json, Notice, idempotent};
use handstamp_tests::{Record, Running};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

use crate::fixture::{WorkerFixture, event_id};

const ACCOUNTS: usize = 20;

async fn credit(account: i32, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("UPDATE accounts SET balance = balance + 1 WHERE id = $1")
        .bind(account)
        .execute(conn)
        .await
        .map(drop)
}

#[idempotent(consumer = "transfers", key = header("event_id"), batch = 500)]
async fn transfer(
    EventId(event): EventId,
    Json((accounts, pause_ms)): Json<(Vec<i32>, u64)>,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    for account in accounts {
        credit(account, conn).await?;
    }
    if pause_ms > 0 {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
    sqlx::query("INSERT INTO effects (event, attempt) VALUES ($1, 1)")
        .bind(event)
        .execute(conn)
        .await
        .map(drop)
}

async fn fixture_with(
    partitions: i32,
    payloads: impl IntoIterator<Item = (Vec<usize>, u64)>,
) -> WorkerFixture {
    let fixture = WorkerFixture::new(partitions).await;
    sqlx::raw_sql("CREATE TABLE accounts AS SELECT generate_series(0, 19) AS id, 0 AS balance")
        .execute(fixture.database.pool())
        .await
        .expect("the table is created");
    let records = payloads.into_iter().enumerate().map(|(number, payload)| {
        Record::new(serde_json::json!(payload).to_string())
            .header("event_id", &*event_id(number))
            .key(event_id(number))
    });
    fixture.topic.produce_all(records).await;
    fixture
}

#[tokio::test]
async fn transfers_on_many_partitions_apply_once_and_report_no_failure() {
    let pairs = (0..1_500).map(|number| (number * 7 % ACCOUNTS, number / 3 % ACCOUNTS));
    let fixture = fixture_with(6, pairs.map(|(one, other)| (vec![one.min(other), one.max(other)], 0))).await;
    // A single message is retried if its wait ends near the deadlock check, which a busy machine can cause.
    let later = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET deadlock_timeout = 60000', current_database()); END $$";
    sqlx::raw_sql(later).execute(&mut fixture.connect().await).await.unwrap();
    while let Some(connection) = fixture.database.pool().try_acquire() {
        connection.close().await.unwrap();
    }
    let mut worker = Running::start(fixture.worker().consume::<transfer>(fixture.topic.name()));
    worker.until_done(1_500).await;
    let failure = worker.heard().iter().find(|notice| matches!(notice, Notice::Failed { .. }));
    assert!(failure.is_none(), "{failure:?}");
    worker.stop().await.unwrap();
    let total: i64 = sqlx::query_scalar("SELECT sum(balance) FROM accounts")
        .fetch_one(fixture.database.pool())
        .await
        .unwrap();
    assert_eq!((total, fixture.effects().await.len()), (3_000, 1_500));
}

#[tokio::test]
async fn the_application_is_not_the_victim_of_a_deadlock_with_a_batch() {
    // Fast messages grow the batch. It then locks account 2 before account 1, which no single transaction does.
    let fast = std::iter::repeat_n((Vec::new(), 0), 25);
    let fixture = fixture_with(1, fast.chain([(vec![2], 200), (vec![1], 0)])).await;
    let mut connection = fixture.connect().await;
    let mut application = connection.begin().await.unwrap();
    credit(1, &mut application).await.unwrap();
    let mut worker = Running::start(fixture.worker().consume::<transfer>(fixture.topic.name()));
    let touched = "SELECT xmax <> 0 OR balance > 0 FROM accounts WHERE id = 2";
    while !sqlx::query_scalar::<_, bool>(touched).fetch_one(&mut *application).await.unwrap() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    credit(2, &mut application).await.expect("the batch yields");
    application.commit().await.unwrap();
    worker.until_done(27).await;
    assert_eq!(fixture.effects().await, (0..27).map(event_id).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_batch_that_runs_long_commits_early_and_loses_nothing() {
    let fixture =
        fixture_with(1, (0..40).map(|number| (Vec::new(), if (25..28).contains(&number) { 450 } else { 0 })))
            .await;
    let mut worker = Running::start(fixture.worker().consume::<transfer>(fixture.topic.name()));
    worker.until_committed(0, 40).await;
    assert_eq!(fixture.effects().await, (0..40).map(event_id).collect::<Vec<_>>());
    let slow = "SELECT count(DISTINCT xmin::text) FROM effects WHERE event IN ('evt-25', 'evt-26', 'evt-27')";
    assert_eq!(sqlx::query_scalar::<_, i64>(slow).fetch_one(fixture.database.pool()).await.unwrap(), 3);
}

/// Applies 4,000 events on four partitions, with a trigger that keeps a total and ignores its own errors.
async fn a_trigger_sees_every_event(trigger: &str) {
    let fixture = fixture_with(4, (0..4_000).map(|_| (Vec::new(), 0))).await;
    let setup = format!(
        "CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN UPDATE accounts SET balance = balance + 1 WHERE id = 0; RETURN NULL;
         EXCEPTION WHEN OTHERS THEN RETURN NULL; END $$;
         CREATE {trigger} FOR EACH ROW EXECUTE FUNCTION add()"
    );
    sqlx::raw_sql(AssertSqlSafe(setup)).execute(fixture.database.pool()).await.expect("a trigger");
    let mut worker = Running::start(fixture.worker().consume::<transfer>(fixture.topic.name()));
    worker.until_done(4_000).await;
    let total = sqlx::query_scalar::<_, i32>("SELECT balance FROM accounts WHERE id = 0");
    assert_eq!(total.fetch_one(fixture.database.pool()).await.expect("the total"), 4_000);
}

#[tokio::test]
async fn a_trigger_that_catches_every_error_loses_no_write() {
    a_trigger_sees_every_event("TRIGGER add AFTER INSERT ON effects").await;
}

#[tokio::test]
async fn a_deferred_trigger_that_catches_every_error_loses_no_write() {
    a_trigger_sees_every_event("CONSTRAINT TRIGGER add AFTER INSERT ON effects INITIALLY DEFERRED").await;
}

/// For one event, locks account 1 and later writes to `audit`.
#[idempotent(consumer = "audited", key = header("event_id"), batch = 500)]
async fn audited(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    if event == event_id(40) {
        credit(1, conn).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        sqlx::query("INSERT INTO audit DEFAULT VALUES").execute(conn).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_deferred_trigger_that_is_created_during_a_batch_cannot_swallow_a_deadlock() {
    let fixture = fixture_with(1, (0..50).map(|_| (Vec::new(), 0))).await;
    let pool = fixture.database.pool();
    sqlx::raw_sql("CREATE TABLE audit ()").execute(pool).await.unwrap();
    let mut connection = fixture.connect().await;
    let mut application = connection.begin().await.unwrap();
    // Only the worker looks for the deadlock.
    sqlx::raw_sql("SET LOCAL deadlock_timeout = '1 h'").execute(&mut *application).await.unwrap();
    credit(0, &mut application).await.unwrap();
    let mut worker = Running::start(fixture.worker().consume::<audited>(fixture.topic.name()));
    let touched = "SELECT xmax <> 0 OR balance > 0 FROM accounts WHERE id = 1";
    while !sqlx::query_scalar::<_, bool>(touched).fetch_one(&mut *application).await.unwrap() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let trigger = "
        CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN UPDATE accounts SET balance = balance + 1 WHERE id = 0; RETURN NULL;
        EXCEPTION WHEN OTHERS THEN RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER add AFTER INSERT ON audit INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION add()";
    sqlx::raw_sql(trigger).execute(pool).await.unwrap();
    credit(1, &mut application).await.unwrap();
    application.commit().await.unwrap();
    worker.until_done(50).await;
    let total = sqlx::query_scalar::<_, i32>("SELECT balance FROM accounts WHERE id = 0");
    assert_eq!(total.fetch_one(pool).await.unwrap(), 2);
}

/// Writes its transaction's id in each of two savepoints.
#[idempotent(consumer = "savepoints", key = header("event_id"), batch = 500)]
async fn with_savepoints(conn: &mut PgConnection) -> sqlx::Result<()> {
    let write =
        "SAVEPOINT s; INSERT INTO effects (event, attempt) VALUES (pg_current_xact_id(), 1); RELEASE s";
    sqlx::raw_sql(AssertSqlSafe([write; 2].join("; "))).execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_batch_stays_within_the_subtransactions_that_the_server_counts() {
    let fixture = fixture_with(1, (0..1_000).map(|_| (Vec::new(), 0))).await;
    let mut worker = Running::start(fixture.worker().consume::<with_savepoints>(fixture.topic.name()));
    worker.until_done(1_000).await;
    let largest = "SELECT count(*), current_setting('server_version_num')::int4 >= 160000
                   FROM effects GROUP BY event ORDER BY 1 DESC";
    let (largest, is_counted): (i64, bool) =
        sqlx::query_as(largest).fetch_one(fixture.database.pool()).await.unwrap();
    assert!(largest > 2 && (largest <= 64 || !is_counted), "{largest}");
}
