//! Acknowledgements under synchronous replication.

use std::time::Duration;

use handstamp::testing::MemoryQueue;
use handstamp::{
    BoxError, Disposition, FailureKind, Inbox, Job, Json, Outbox, Record, Worker, apply, idempotent, respond,
    stored_result,
};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::copies::Uncopied;
use handstamp_inbox::outbox::{LockedEvents, NotLocked, Round};
use handstamp_ops::Intervals;
use handstamp_tests::{PrivatePostgres, Running, eventually, reached};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, PgPool, Postgres};

use super::both::handlers::{Credits, Rejects};
use super::both::requests::{order, request};
use crate::database::{TABLES, WAIT_TIMEOUT};
use crate::messages::{Assigned, message, message_at};

/// A server whose rows no synchronous standby has received, as after an operator has ended the commits' waits.
struct Primary {
    server: PrivatePostgres,
    /// For the test's own statements, which do not wait.
    local: PgPool,
}

impl Primary {
    /// Runs `write`, and then names a standby that never connects.
    async fn after(write: impl AsyncFnOnce(&PgPool)) -> Self {
        let server = PrivatePostgres::launch().await;
        let pool = PgPool::connect(server.url()).await.unwrap();
        handstamp::migrate(&pool).await.unwrap();
        sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
        write(&pool).await;
        sqlx::raw_sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'").execute(&pool).await.unwrap();
        server.stop().await;
        server.start().await;
        // The first reads after a restart set hint bits, which writes WAL and would make any transaction wait.
        let local =
            server.url().parse::<PgConnectOptions>().unwrap().options([("synchronous_commit", "local")]);
        let local = PgPool::connect_with(local).await.unwrap();
        sqlx::raw_sql("VACUUM (FREEZE)").execute(&local).await.unwrap();
        Self { server, local }
    }

    async fn pool(&self) -> PgPool {
        PgPool::connect(self.server.url()).await.unwrap()
    }

    async fn waiting_commits(&self) -> i64 {
        let count = sqlx::query_scalar("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
        count.fetch_one(&self.local).await.unwrap()
    }

    async fn stop_waiting(&self) {
        for statement in ["ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()"] {
            sqlx::raw_sql(statement).execute(&self.local).await.unwrap();
        }
    }

    /// Checks that `action` waits for the standby, and returns its result once that is no longer needed.
    async fn after_waiting<T>(&self, action: impl Future<Output = T>) -> T {
        let mut action = Box::pin(action);
        tokio::select! {
            _ = &mut action => panic!("it did not wait for the standby"),
            () = eventually(WAIT_TIMEOUT, async || reached(self.waiting_commits().await, 1)) => {}
        }
        self.stop_waiting().await;
        action.await
    }
}

#[tokio::test]
async fn a_duplicate_waits_for_the_synchronous_standby() {
    let credit = async |pool: &PgPool| apply::<Credits>(pool, &message("evt-1")).await.unwrap();
    let primary = Primary::after(async |pool| assert_eq!(credit(pool).await, Disposition::Applied)).await;
    assert_eq!(primary.after_waiting(credit(&primary.pool().await)).await, Disposition::Duplicate);
}

#[tokio::test]
async fn a_saved_reply_waits_for_the_synchronous_standby() {
    let send = async |pool: &PgPool| respond::<order>(pool, request("a", "basic")).await.status;
    let primary = Primary::after(async |pool| assert_eq!(send(pool).await, 201)).await;
    assert_eq!(primary.after_waiting(send(&primary.pool().await)).await, 201);
}

#[idempotent(consumer = "receipts", key = header("event_id"))]
async fn receipt(inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    Ok(inbox.store_result(&"paid").await?)
}

#[tokio::test]
async fn a_stored_result_waits_for_the_synchronous_standby() {
    let event = message("evt-1");
    let primary = Primary::after(async |pool| assert!(apply::<receipt>(pool, &event).await.is_ok())).await;
    let result = primary.after_waiting(stored_result::<receipt, String>(&primary.pool().await, &event)).await;
    assert_eq!(result.unwrap().as_deref(), Some("paid"));
}

#[idempotent(consumer = "charges", key = job_id)]
#[expect(clippy::unused_async, reason = "handlers must be async")]
async fn charge(_amount: Json<i32>, _inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    Ok(())
}

#[tokio::test]
async fn a_repeated_job_waits_for_the_synchronous_standby() {
    for is_sql in [false, true] {
        let submit = async |pool: &PgPool| {
            let mut transaction = pool.begin().await.unwrap();
            if is_sql {
                let submit = sqlx::query("SELECT handstamp.submit('charges', '5'::jsonb, id => 'a')");
                submit.execute(&mut *transaction).await.unwrap();
            } else {
                Outbox::without_relay()
                    .submit(&mut transaction, Job::new::<charge>(&5).id("a"))
                    .await
                    .unwrap();
            }
            transaction.commit().await.unwrap();
        };
        let primary = Primary::after(async |pool| {
            Assigned::new(pool, &Consumer::of::<charge>(&())).await;
            submit(pool).await;
        })
        .await;
        primary.after_waiting(submit(&primary.pool().await)).await;
    }
}

#[tokio::test]
async fn a_dead_letters_copy_waits_for_the_synchronous_standby() {
    let primary = Primary::after(async |pool| {
        let rejects = Consumer::of::<Rejects>(&());
        Assigned::new(pool, &rejects).await.run(&rejects, &message_at("a", 0)).await.unwrap();
    })
    .await;
    let uncopied =
        primary.after_waiting(Uncopied::take(&primary.pool().await, &[ConsumerId(1)], 0, 10)).await;
    assert_eq!(uncopied.unwrap().letters.len(), 1);
}

#[tokio::test]
async fn events_wait_for_the_synchronous_standby() {
    for destination in ["kafka", "billing"] {
        let publish = async |pool: &PgPool| {
            let mut transaction = pool.begin().await.unwrap();
            for key in ["a", "b", "a"] {
                let record = Record::to("orders").key(key);
                let record = if destination == "kafka" { record } else { record.via(destination) };
                Outbox::without_relay().publish(&mut *transaction, record).await.unwrap();
            }
            transaction.commit().await.unwrap();
        };
        let (primary, round) = (Primary::after(publish).await, Round::default());
        let pool = primary.pool().await;
        let locked =
            primary.after_waiting(LockedEvents::next(&pool, destination, &round)).await.unwrap().unwrap();
        assert_eq!(locked.events.len(), 3, "{destination}");
        let other = LockedEvents::next(&pool, destination, &round).await.unwrap();
        assert_eq!(other.err(), Some(NotLocked::Busy), "another relay must not send them meanwhile");
    }
}

#[tokio::test]
async fn unanswered_commits_keep_their_place_in_the_pool_and_name_the_standby() {
    let credit = async |pool: &PgPool, id| apply::<Credits>(pool, &message(id)).await;
    let primary = Primary::after(async |pool| assert!(credit(pool, "first").await.is_ok())).await;
    let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(Duration::from_secs(8));
    let pool = pool.connect(primary.server.url()).await.unwrap();
    let failure = credit(&pool, "a").await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::CommitUnknown, "{failure}");
    assert!(failure.to_string().contains("synchronous_standby_names = 'absent'"), "{failure}");
    credit(&pool, "c").await.unwrap_err();
    assert_eq!(primary.waiting_commits().await, 1);

    primary.stop_waiting().await;
    assert_eq!(credit(&pool, "a").await.unwrap(), Disposition::Duplicate);
    assert_eq!(credit(&pool, "c").await.unwrap(), Disposition::Applied);
}

#[idempotent(consumer = "without-standby", key = header("event_id"))]
async fn without_standby(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_queues_heartbeats_do_not_wait_for_the_synchronous_standby() {
    const AFTER: &str = "
        SELECT sequence FROM handstamp.heartbeats, CAST(status::json ->> 'sequence' AS int8) AS sequence
        WHERE sequence > $1";
    let (server, queue) = (PrivatePostgres::launch().await, MemoryQueue::new("without-standby"));
    let pool = PgPool::connect(server.url()).await.unwrap();
    handstamp::migrate(&pool).await.unwrap();
    let builder = Worker::builder(pool.clone()).consume_from::<without_standby>(queue.source());
    let intervals = Intervals { inspect: Duration::from_millis(100), ..Intervals::default() };
    let worker = Running::with_intervals(builder, intervals);
    let heartbeat_after = async |sequence: i64| {
        eventually(WAIT_TIMEOUT, async || {
            Ok(sqlx::query_scalar::<_, i64>(AFTER).bind(sequence).fetch_one(&pool).await?)
        })
        .await
    };
    let configure = async |statement: &'static str| {
        sqlx::raw_sql(statement).execute(&pool).await.unwrap();
        sqlx::raw_sql("SELECT pg_reload_conf()").execute(&pool).await.unwrap();
    };
    heartbeat_after(0).await;
    configure("ALTER SYSTEM SET synchronous_standby_names = 'absent'").await;
    let latest = heartbeat_after(0).await;
    heartbeat_after(latest + 10).await;
    configure("ALTER SYSTEM RESET synchronous_standby_names").await;
    worker.stop().await.unwrap();
}
