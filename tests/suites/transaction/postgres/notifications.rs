//! A commit wakes the workers of this process and of others.

use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Inbox, Job, Message, Outbox, Worker, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually};
use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{PgConnection, Postgres};
use tokio::time::{sleep, timeout};

use super::both::handlers::record;
use super::both::timers::OUTBOX;
use super::both::until_count;
use super::{execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT, direct};

const CHANNEL: &str = "'hs_jobs_' || 'handstamp.consumers'::regclass::oid";
const LISTENERS: &str =
    "pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%' AND state = 'idle'";

#[idempotent(consumer = "announced", key = header("event_id"))]
async fn announced(conn: &mut PgConnection) -> sqlx::Result<()> {
    record("", conn).await
}

#[idempotent(consumer = "woken", key = header("event_id"))]
async fn woken(conn: &mut PgConnection) -> sqlx::Result<()> {
    record("", conn).await
}

#[idempotent(consumer = "busy", key = header("event_id"))]
async fn busy(conn: &mut PgConnection) -> sqlx::Result<()> {
    record("", conn).await
}

#[idempotent(consumer = "follower", key = header("event_id"))]
async fn follower(conn: &mut PgConnection) -> sqlx::Result<()> {
    record("", conn).await
}

#[idempotent(consumer = "leader", key = header("event_id"))]
async fn leader(inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    inbox.submit(Job::new::<follower>(&())).await?;
    Ok(())
}

fn direct_pool(database: &Database<Postgres>) -> sqlx::PgPool {
    PgPoolOptions::new().max_connections(4).connect_lazy_with(direct().database(database.name()))
}

/// Makes each `NOTIFY` fail, as a full notification queue does.
async fn refuse_notifications(database: &Database<Postgres>) {
    let refuse =
        "CREATE FUNCTION public.pg_notify(text, text) RETURNS text LANGUAGE sql AS 'SELECT (1 / 0)::text'";
    execute(database, refuse).await;
    execute(database, &format!("ALTER DATABASE {} SET search_path = public, pg_catalog", database.name()))
        .await;
}

#[tokio::test]
async fn a_submission_commits_although_the_server_refuses_notifications() {
    let database = new_database().await;
    register::<announced>(&database.pool).await.unwrap();
    refuse_notifications(&database).await;
    let pool = direct_pool(&database);
    let worker = Running::start(Worker::builder(pool.clone()).consume_enqueued::<announced>());
    let mut transaction = pool.begin().await.unwrap();
    OUTBOX.submit(&mut transaction, Job::new::<announced>(&())).await.unwrap();
    transaction.commit().await.unwrap();
    until_count(&database, "effect", 1).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_commit_is_announced_and_a_rollback_is_not() {
    let database = new_database().await;
    register::<announced>(&database.pool).await.unwrap();
    let channel =
        sqlx::query_scalar(sqlx::AssertSqlSafe(format!("SELECT {CHANNEL}"))).fetch_one(&database.pool);
    let channel: String = channel.await.unwrap();
    let mut listener = PgListener::connect_with(&direct_pool(&database)).await.unwrap();
    listener.listen(&channel).await.unwrap();
    let outbox = Outbox::without_relay().wake_workers(&database.pool);
    let submit = async || {
        let mut transaction = database.pool.begin().await.unwrap();
        outbox.submit(&mut transaction, Job::new::<announced>(&())).await.unwrap();
        transaction
    };

    submit().await.rollback().await.unwrap();
    sleep(Duration::from_millis(500)).await;
    execute(&database, &format!("SELECT pg_notify({CHANNEL}, 'end')")).await;
    assert_eq!(timeout(WAIT_TIMEOUT, listener.recv()).await.unwrap().unwrap().payload(), "end");

    // A commit that takes as long as a poll gets no notification.
    let listener = tokio::sync::Mutex::new(listener);
    let consumer = eventually(WAIT_TIMEOUT, async || {
        submit().await.commit().await?;
        Ok(timeout(Duration::from_secs(2), listener.lock().await.recv()).await??.payload().to_owned())
    })
    .await;
    assert_eq!(consumer, "announced");
}

#[tokio::test]
async fn a_notification_wakes_a_worker_even_after_a_lost_connection() {
    let database = new_database().await;
    register::<woken>(&database.pool).await.unwrap();
    // Submitting would also hint at the jobs within this process, so they are prepared in another table.
    OUTBOX
        .submit_all(&mut *database.pool.acquire().await.unwrap(), vec![Job::new::<woken>(&()); 3])
        .await
        .unwrap();
    execute(&database, "CREATE TABLE later AS TABLE {dead_letters}; DELETE FROM {dead_letters} WHERE id > 1")
        .await;
    let never = Intervals { stored_poll: Duration::from_hours(1), ..Intervals::default() };
    let worker =
        Running::with_intervals(Worker::builder(direct_pool(&database)).consume_enqueued::<woken>(), never);
    until_count(&database, "effect", 1).await;
    for id in 2..=3 {
        until_count(&database, LISTENERS, 1).await;
        // A worker searches once more after its last job.
        sleep(Duration::from_millis(500)).await;
        execute(
            &database,
            &format!(
                "INSERT INTO {{dead_letters}} OVERRIDING SYSTEM VALUE SELECT * FROM later WHERE id = {id};
             SELECT pg_notify({CHANNEL}, 'woken')"
            ),
        )
        .await;
        until_count(&database, "effect", id).await;
        execute(&database, &format!("SELECT pg_terminate_backend(pid, 5000) FROM {LISTENERS}")).await;
    }
    until_count(&database, LISTENERS, 1).await;
    worker.stop().await.unwrap();
    until_count(&database, LISTENERS, 0).await;
}

#[tokio::test]
async fn a_job_wakes_its_own_process_however_many_came_before() {
    let database = new_database().await;
    register::<busy>(&database.pool).await.unwrap();
    let never = Intervals { stored_poll: Duration::from_hours(1), ..Intervals::default() };
    let worker =
        Running::with_intervals(Worker::builder(direct_pool(&database)).consume_enqueued::<busy>(), never);
    for round in 1..=5 {
        let mut transaction = database.pool.begin().await.unwrap();
        for _ in 0..30 {
            OUTBOX.submit(&mut transaction, Job::new::<busy>(&())).await.unwrap();
        }
        transaction.commit().await.unwrap();
        until_count(&database, "effect", round * 30).await;
        // A worker searches once more after its last job.
        sleep(Duration::from_millis(100)).await;
    }
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_handlers_job_wakes_its_own_process_from_either_kind_of_transaction() {
    let database = new_database().await;
    // A process also receives its own notifications.
    refuse_notifications(&database).await;
    let pool = direct_pool(&database);
    register::<follower>(&pool).await.unwrap();
    register::<leader>(&pool).await.unwrap();
    let never = Intervals { stored_poll: Duration::from_hours(1), ..Intervals::default() };
    let worker = Running::with_intervals(Worker::builder(pool.clone()).consume_enqueued::<follower>(), never);
    for round in 1..=4 {
        let message = Message::builder().header("event_id", round.to_string()).build();
        if round % 2 == 1 {
            handstamp::apply::<leader>(&pool, &message).await.unwrap();
        } else {
            let transaction = pool.begin().await.unwrap();
            let (transaction, _) = handstamp::apply_in::<leader>(&pool, transaction, &message).await.unwrap();
            sleep(Duration::from_millis(100)).await;
            transaction.commit().await.unwrap();
        }
        until_count(&database, "effect", round).await;
        // A worker searches once more after its last job.
        sleep(Duration::from_millis(100)).await;
    }
    worker.stop().await.unwrap();
}
