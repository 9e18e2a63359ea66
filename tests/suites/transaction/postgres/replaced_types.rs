//! A migration gives an enum's name to a new type, while connections remember the id of the old one.

use handstamp::{BoxError, Disposition, Effects, FailureKind, apply, apply_in, idempotent};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool, Postgres};

use super::{execute, new_database};
use crate::database::Database;
use crate::messages::{kind, message};

#[derive(Clone, Copy, Debug, sqlx::Type)]
#[sqlx(type_name = "status", rename_all = "lowercase")]
enum Status {
    Paid,
}

const INSERT: &str = "INSERT INTO orders VALUES ($1)";

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn pay(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(INSERT).bind(Status::Paid).execute(conn).await.map(drop)
}

#[idempotent(consumer = "recorded", key = header("event_id"))]
fn pay_later(effects: &mut Effects) -> Result<(), BoxError> {
    effects.execute(INSERT, (Status::Paid,));
    Ok(())
}

#[idempotent(consumer = "hidden", key = header("event_id"))]
async fn hide_error(conn: &mut PgConnection) -> Result<(), BoxError> {
    pay(conn).await.map_err(|_| "internal error".into())
}

#[idempotent(consumer = "broken", key = header("event_id"))]
async fn fail_internally(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::raw_sql("DO $$ BEGIN RAISE internal_error; END $$").execute(conn).await.map(drop)
}

const REPLACE: &str = "ALTER TYPE status RENAME TO old_status; CREATE TYPE status AS ENUM ('paid');
    ALTER TABLE orders ALTER status TYPE status USING status::text::status";
const DROP: &str = "DROP TYPE old_status";

/// Returns a pool with one connection, so that every call meets its caches.
async fn shop() -> (Database<Postgres>, PgPool) {
    let database = new_database().await;
    execute(&database, "CREATE TYPE status AS ENUM ('paid', 'lost'); CREATE TABLE orders (status status)")
        .await;
    let pool = PgPoolOptions::new().max_connections(1).connect_with(database.direct_options()).await.unwrap();
    (database, pool)
}

#[tokio::test]
async fn a_dropped_type_fails_no_message() {
    let (database, pool) = shop().await;
    assert_eq!(apply::<pay>(&pool, &message("a")).await.unwrap(), Disposition::Applied);
    execute(&database, &format!("{REPLACE}; {DROP}")).await;
    assert_eq!(apply::<pay>(&pool, &message("b")).await.unwrap(), Disposition::Applied);
    execute(&database, &format!("{REPLACE}; {DROP}")).await;
    assert_eq!(apply::<pay_later>(&pool, &message("c")).await.unwrap(), Disposition::Applied);
    execute(&database, &format!("{REPLACE}; {DROP}")).await;
    let (transaction, disposition) =
        apply_in::<pay>(&pool, pool.begin().await.unwrap(), &message("d")).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(disposition, Disposition::Applied);
}

/// These errors could as well be the handler's own, so they count.
#[tokio::test]
async fn a_renamed_type_or_a_hidden_error_fails_once_on_a_connection() {
    let (database, pool) = shop().await;
    apply::<pay>(&pool, &message("a")).await.unwrap();
    execute(&database, REPLACE).await;
    assert_eq!(kind(apply::<pay>(&pool, &message("b")).await), FailureKind::Handler);
    assert_eq!(apply::<pay>(&pool, &message("b")).await.unwrap(), Disposition::Applied);

    execute(&database, &format!("{DROP}; {REPLACE}; {DROP}")).await;
    assert_eq!(kind(apply::<hide_error>(&pool, &message("c")).await), FailureKind::Handler);
    assert_eq!(apply::<hide_error>(&pool, &message("c")).await.unwrap(), Disposition::Applied);
}

#[idempotent(consumer = "called", key = header("event_id"), effect = lease("1 minute"), on_unknown = park)]
async fn call_provider(effects: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    pay_later(effects)
}

#[tokio::test]
async fn a_renamed_type_does_not_lose_the_result_of_an_external_call() {
    let (database, pool) = shop().await;
    apply::<call_provider>(&pool, &message("a")).await.unwrap();
    execute(&database, REPLACE).await;
    assert_eq!(apply::<call_provider>(&pool, &message("b")).await.unwrap(), Disposition::Applied);
}

/// Extensions such as `PostGIS` use this code for bad data, which must end as a dead letter.
#[tokio::test]
async fn any_other_internal_error_is_the_handlers() {
    let (_database, pool) = shop().await;
    assert_eq!(kind(apply::<fail_internally>(&pool, &message("a")).await), FailureKind::Handler);
}
