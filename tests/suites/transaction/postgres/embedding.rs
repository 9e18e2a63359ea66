//! What only PostgreSQL shows about hooks, SeaORM and the application's transactions.

use handstamp::{
    BoxError, Disposition, Effects, EventId, FailureKind, Message, Next, SeaOrmConnection, apply, apply_in,
    idempotent,
};
use handstamp_inbox::apply::Consumer;
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};
use sqlx::{PgConnection, Postgres};

use super::{effects, new_database};
use crate::messages::{Assigned, kind, message, message_at};

const INSERT: &str = "INSERT INTO effect (event) VALUES (current_setting('app.tenant'))";

async fn as_tenant(_: &Message, mut next: Next<'_, Postgres>) -> Result<(), BoxError> {
    let tenant = next.key().unwrap().to_string();
    sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(tenant).execute(next.connection()).await?;
    Ok(next.run().await?)
}

#[idempotent(consumer = "records", key = header("event_id"), around = as_tenant)]
fn records(fx: &mut Effects) -> Result<(), BoxError> {
    fx.execute(INSERT, ());
    Ok(())
}

#[idempotent(consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry)]
async fn calls(fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    fx.execute(INSERT, ());
    Ok(())
}

#[tokio::test]
async fn recorded_statements_run_under_their_own_messages_hook() {
    let (database, consumer) = (new_database().await, Consumer::of::<records>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    assigned.run_batch(&consumer, [message_at("a", 0), message_at("b", 1)], 2).await.unwrap();
    assert_eq!(effects(&database).await, ["a", "b"]);
}

#[idempotent(consumer = "raises", key = header("event_id"))]
async fn raises(EventId(code): EventId, db: &SeaOrmConnection<'_, Postgres>) -> Result<(), BoxError> {
    let sql = format!("DO $$ BEGIN RAISE USING ERRCODE = '{code}'; END $$");
    if code == "55P03" {
        db.transaction(|db| Box::pin(async move { db.execute_unprepared(&sql).await })).await?;
    } else {
        db.execute_unprepared(&sql).await?;
    }
    Ok(())
}

#[tokio::test]
async fn sea_orm_errors_are_classified_like_those_of_sqlx() {
    let database = new_database().await;
    for (code, expected) in [
        ("40P01", FailureKind::Environment),
        ("55P03", FailureKind::Environment),
        ("23505", FailureKind::Handler),
    ] {
        let failure = apply::<raises>(&database.pool, &message(code)).await.unwrap_err();
        assert!(
            failure.kind() == expected && failure.to_string().ends_with(&format!("(SQLSTATE {code})")),
            "{failure}"
        );
    }
}

#[idempotent(consumer = "strict", key = header("event_id"), isolation = serializable)]
async fn strict(connection: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effect VALUES (current_setting('transaction_isolation'))")
        .execute(connection)
        .await
        .map(drop)
}

#[tokio::test]
async fn the_applications_transaction_keeps_its_settings_and_must_suit_the_handler() {
    let database = new_database().await;
    let pool = &database.pool;
    let transaction = pool.begin_with("BEGIN; SET LOCAL lock_timeout = '7s'").await.unwrap();
    let (transaction, _) = apply_in::<strict>(pool, transaction, &message("a")).await.unwrap();
    let (mut transaction, keyless) =
        apply_in::<strict>(pool, transaction, &Message::builder().build()).await.unwrap();
    assert_eq!(keyless, Disposition::Parked);
    let timeout: String = sqlx::query_scalar("SHOW lock_timeout").fetch_one(&mut *transaction).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!((&*timeout, effects(&database).await), ("7s", vec!["serializable".to_owned()]));

    let transaction = pool.begin_with("BEGIN; SELECT 1").await.unwrap();
    let failure = apply_in::<strict>(pool, transaction, &message("b")).await.unwrap_err();
    assert!(failure.to_string().contains("ISOLATION LEVEL"), "{failure}");
    assert_eq!(
        kind(apply_in::<calls>(pool, pool.begin().await.unwrap(), &message("c")).await),
        FailureKind::Configuration
    );
}

#[idempotent(consumer = "daily", key = uuid(header("event_id")), inbox = by_day, retention = "14d")]
async fn daily(connection: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT").execute(connection).await.map(drop)
}

#[tokio::test]
async fn daily_tables_need_no_second_connection() {
    let (database, event) = (new_database().await, message(&uuid::Uuid::now_v7().to_string()));
    let pool = database
        .pool
        .options()
        .clone()
        .max_connections(1)
        .connect_lazy_with((*database.pool.connect_options()).clone());
    for expected in [Disposition::Applied, Disposition::Duplicate] {
        let (transaction, disposition) =
            apply_in::<daily>(&pool, pool.begin().await.unwrap(), &event).await.unwrap();
        transaction.commit().await.unwrap();
        assert_eq!(disposition, expected);
    }
}

#[idempotent(consumer = "impatient", key = header("event_id"))]
async fn impatient(transaction: &mut sqlx::PgTransaction<'_>) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effect VALUES ('first')").execute(&mut **transaction).await?;
    // The server occasionally answers within one poll.
    while futures_util::FutureExt::now_or_never(sqlx::Connection::begin(&mut **transaction)).is_some() {}
    Ok(())
}

#[tokio::test]
async fn a_cancelled_begin_does_not_commit_the_key_without_the_writes() {
    let database = new_database().await;
    assert_eq!(kind(apply::<impatient>(&database.pool, &message("a")).await), FailureKind::Handler);
    assert_eq!((effects(&database).await.len(), super::keys(&database).await), (0, 0));
}
