//! Every entry point returns its connection with the role, settings and locks that it had.

use handstamp::{
    BoxError, EventId, Inbox, Job, Message, Next, Outbox, Record, Worker, apply, apply_in, idempotent, reject,
};
use handstamp_inbox::apply::Consumer;
use handstamp_tests::{Running, eventually};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgPool};
use tokio::sync::Notify;

use super::{Store, new_database};
use crate::database::{POOL, WAIT_TIMEOUT, direct};
use crate::messages::{Assigned, message, message_at};

static HANGS: Notify = Notify::const_new();

async fn as_tenant(_: &Message, mut next: Next<'_, Store>) -> Result<(), BoxError> {
    next.connection().execute("SET LOCAL ROLE pg_read_all_settings").await?;
    Ok(next.run().await?)
}

#[idempotent(consumer = "tenant", key = header("event_id"), around = as_tenant)]
async fn publishes(EventId(id): EventId, inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    let scans: String = sqlx::query_scalar(
        "SELECT least(current_setting('enable_seqscan'), current_setting('enable_bitmapscan'))",
    )
    .fetch_one(&mut **inbox)
    .await?;
    assert_eq!(scans, "on");
    inbox.publish(Record::to("events")).await?;
    match id.split(' ').next() {
        Some("fail") => Ok(inbox.execute("SELECT 1 / 0").await.map(drop)?),
        Some("reject") => Err(reject("no").into()),
        Some("hang") => {
            HANGS.notify_one();
            std::future::pending().await
        }
        _ => Ok(()),
    }
}

/// Describes every connection of the pool.
async fn sessions(pool: &PgPool) -> Vec<String> {
    let describe = "SELECT concat_ws(' ', current_user, now() = statement_timestamp(),
        (SELECT string_agg(name || '=' || setting, ',' ORDER BY name) FROM pg_settings WHERE source = 'session'),
        (SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory'))";
    let (mut held, mut states) = (Vec::new(), Vec::new());
    for _ in 0..POOL {
        let mut connection = pool.acquire().await.unwrap();
        states.push(sqlx::Row::get(&connection.fetch_one(describe).await.unwrap(), 0));
        held.push(connection);
    }
    states
}

async fn until_it_hangs(call: impl Future) {
    tokio::select! {
        _ = call => {}
        () = HANGS.notified() => {}
    }
}

#[tokio::test]
async fn nothing_outlives_a_transaction() {
    let database = new_database().await;
    let admin = "GRANT ALL ON SCHEMA handstamp TO pg_monitor;
                 GRANT ALL ON ALL TABLES IN SCHEMA handstamp TO pg_monitor";
    database.pool.execute(admin).await.unwrap();
    let pool = PgPoolOptions::new()
        .max_connections(POOL)
        .after_connect(|connection, _| {
            Box::pin(async { connection.execute("SET lock_timeout = '9s'").await.map(drop) })
        })
        .connect_lazy_with(direct().database(database.name()));
    let before = sessions(&pool).await;
    handstamp::migrate(&pool).await.unwrap();
    let consumer = Consumer::of::<publishes>(&());
    let assigned = Assigned::new(&pool, &consumer).await;
    for (offset, outcome) in [(0, "apply"), (2, "apply"), (4, "fail"), (6, "reject"), (8, "hang")] {
        until_it_hangs(apply::<publishes>(&pool, &message(outcome))).await;
        assert_eq!(sessions(&pool).await, before, "apply: {outcome}");

        let batch = [offset, offset + 1].map(|offset| message_at(&format!("{outcome} {offset}"), offset));
        until_it_hangs(assigned.run_batch(&consumer, batch, offset + 2)).await;
        assert_eq!(sessions(&pool).await, before, "a batch: {outcome}");

        let request = async {
            let mut transaction = pool.begin().await?;
            transaction.execute("SET LOCAL ROLE pg_monitor").await?;
            Outbox::without_relay().publish(&mut transaction, Record::to("events")).await?;
            Outbox::without_relay().submit(&mut transaction, Job::untyped("tenant", &())).await?;
            let (transaction, _) =
                apply_in::<publishes>(&pool, transaction, &message(&format!("{outcome} joined"))).await?;
            anyhow::Ok(transaction.commit().await?)
        };
        until_it_hangs(async {
            assert_eq!(request.await.is_err(), outcome == "fail");
        })
        .await;
        assert_eq!(sessions(&pool).await, before, "apply_in: {outcome}");
    }

    let worker = Running::start(Worker::builder(pool.clone()).consume_enqueued::<publishes>());
    eventually(WAIT_TIMEOUT, async || {
        let jobs =
            database.pool.fetch_all("SELECT FROM handstamp.dead_letters WHERE reason = 'stored'").await?;
        anyhow::ensure!(jobs.is_empty());
        Ok(())
    })
    .await;
    assert_eq!(sessions(&pool).await, before, "an idle worker leaves the application its whole pool");
    worker.stop().await.unwrap();
    assert_eq!(sessions(&pool).await, before, "a worker");
}
