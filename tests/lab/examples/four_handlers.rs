//! A small application for timing a build, as `tests/lab/README.md` describes.

use handstamp::{BoxError, Effects, Inbox, Json, Kafka, Record, Worker, idempotent};
use sqlx::{PgConnection, PgPool, Postgres};

#[derive(serde::Deserialize)]
struct Entry {
    account: i64,
    amount: i64,
}

const CREDIT: &str = "UPDATE accounts SET balance = balance + $2 WHERE id = $1";

#[idempotent(consumer = "credits", key = header("event_id"))]
async fn credit(Json(entry): Json<Entry>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(CREDIT).bind(entry.account).bind(entry.amount).execute(conn).await?;
    Ok(())
}

#[idempotent(consumer = "debits", key = json("/id"))]
async fn debit(Json(entry): Json<Entry>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(CREDIT).bind(entry.account).bind(-entry.amount).execute(conn).await?;
    Ok(())
}

#[idempotent(consumer = "receipts", key = header("event_id"))]
async fn receipt(Json(entry): Json<Entry>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    inbox.publish(Record::to("receipts").payload(entry.amount.to_string())).await?;
    Ok(())
}

#[idempotent(consumer = "refunds", key = header("event_id"))]
fn refund(Json(entry): Json<Entry>, effects: &mut Effects) -> Result<(), BoxError> {
    effects.execute(CREDIT, (entry.account, entry.amount.checked_abs().ok_or("the amount is out of range")?));
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    handstamp::migrate(&pool).await?;
    Worker::builder(pool)
        .kafka(Kafka::from_env()?)
        .consume::<credit>("credits")
        .consume::<debit>("debits")
        .consume::<receipt>("credits")
        .consume::<refund>("refunds")
        .run()
        .await?;
    Ok(())
}
