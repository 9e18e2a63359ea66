//! Jobs that no worker runs, after a forgotten `consume_enqueued` or a renamed handler.

use std::time::Duration;

use handstamp::testing::register;
use handstamp::{Job, Outbox, Store, Timer, Warning, Worker, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Logs, Running, TestDatabase, eventually};
use sqlx::{PgConnection, PgPool, Pool, SqliteConnection, SqlitePool};

const SUBMITTED: &str = "submitted a job that no running worker handles";

macro_rules! handlers {
    ($($name:ident = $consumer:literal on $connection:ty;)*) => {$(
        #[idempotent(consumer = $consumer, key = header("event_id"))]
        async fn $name(conn: &mut $connection) -> sqlx::Result<()> {
            sqlx::query("SELECT 1").execute(conn).await.map(drop)
        }
    )*};
}

handlers! {
    forgotten = "forgotten" on PgConnection;
    timed = "only-timers" on PgConnection;
    elsewhere = "runs-elsewhere" on PgConnection;
    restricted = "restricted" on PgConnection;
    embedded = "embedded" on SqliteConnection;
    old_name = "old-name" on PgConnection;
    new_name = "new-name" on PgConnection;
}

async fn submit<DB: Store>(pool: &Pool<DB>, consumer: &str) -> sqlx::Result<()> {
    let mut transaction = pool.begin().await?;
    Outbox::without_relay().submit(&mut transaction, Job::untyped(consumer, &())).await?;
    transaction.commit().await
}

async fn execute(pool: &PgPool, script: &'static str) {
    sqlx::raw_sql(script).execute(pool).await.expect("the script runs");
}

#[tokio::test]
async fn a_submitter_warns_once_unless_a_worker_reports() {
    let (logs, database) = (Logs::capture(), TestDatabase::new().await);
    let (pool, sqlite) = (database.pool(), SqlitePool::connect("sqlite::memory:").await.unwrap());
    register::<forgotten>(pool).await.unwrap();
    register::<timed>(pool).await.unwrap();
    register::<elsewhere>(pool).await.unwrap();
    register::<embedded>(&sqlite).await.unwrap();
    let error = submit(pool, "unknown").await.unwrap_err().to_string();
    assert!(
        error.contains("there is no consumer `unknown`") && error.contains("`consume_enqueued`"),
        "{error}"
    );

    execute(
        pool,
        "INSERT INTO handstamp.heartbeats (consumer, worker, seen_at, status, applied, duplicates)
                   SELECT id, gen_random_uuid(), extract(epoch FROM now()) + 3600, format('{\"exited\":%s}', (name = 'forgotten')::text), 0, 0
                   FROM handstamp.consumers WHERE name IN ('runs-elsewhere', 'forgotten')",
    )
    .await;
    for consumer in ["forgotten", "forgotten", "runs-elsewhere"] {
        submit(pool, consumer).await.unwrap();
    }
    let timer = Timer::after(Duration::from_hours(1), Job::new::<timed>(&()));
    Outbox::without_relay().schedule(&mut *pool.acquire().await.unwrap(), timer).await.unwrap();
    submit(&sqlite, "embedded").await.unwrap();
    let warnings = logs.with(SUBMITTED);
    let named = warnings.iter().map(|line| line.split('`').nth(1).unwrap());
    assert!(named.eq(["forgotten", "only-timers", "embedded"]), "{warnings:?}");
}

#[tokio::test]
async fn a_role_that_cannot_read_heartbeats_still_submits() {
    let database = TestDatabase::new().await;
    register::<restricted>(database.pool()).await.unwrap();
    let (mut transaction, role) =
        (database.pool().begin().await.unwrap(), handstamp_tests::unique("submitter"));
    let script = format!(
        r#"CREATE ROLE "{role}"; GRANT USAGE ON SCHEMA handstamp TO "{role}";
           GRANT SELECT, INSERT ON handstamp.consumers, handstamp.dead_letters TO "{role}"; SET LOCAL ROLE "{role}""#
    );
    sqlx::raw_sql(sqlx::AssertSqlSafe(script)).execute(&mut *transaction).await.unwrap();
    Outbox::without_relay().submit(&mut transaction, Job::new::<restricted>(&())).await.unwrap();
    let jobs: i64 = sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters")
        .fetch_one(&mut *transaction)
        .await
        .unwrap();
    assert_eq!(jobs, 1);
}

#[tokio::test]
async fn a_worker_reports_the_jobs_of_a_renamed_handler_until_they_run() {
    let (logs, database) = (Logs::capture(), TestDatabase::new().await);
    let pool = database.pool();
    register::<old_name>(pool).await.unwrap();
    submit(pool, "old-name").await.unwrap();
    execute(pool, "UPDATE handstamp.dead_letters SET replay_at = replay_at - interval '31 s'").await;
    let builder = Worker::builder(pool.clone()).consume_enqueued::<new_name>();
    let health = builder.health();
    let intervals = Intervals { catch_up: Duration::from_millis(50), ..Intervals::default() };
    let renamed = Running::with_intervals(builder, intervals);
    let until_warned = async |expected: &[Warning]| {
        eventually(Duration::from_secs(30), async || {
            let report = health.report();
            anyhow::ensure!(report.warnings == expected && report.problems.is_empty(), "{report:?}");
            Ok(())
        })
        .await;
    };
    until_warned(&[Warning::NoWorker { consumer: "old-name".into() }]).await;
    logs.wait_for("adds the handler of `old-name` with `consume_enqueued`, or run").await;
    let restored = Running::start(Worker::builder(pool.clone()).consume_enqueued::<old_name>());
    until_warned(&[]).await;
    restored.stop().await.unwrap();
    renamed.stop().await.unwrap();
}
