//! A job and a schedule on PostgreSQL alone, as in `docs/guide/first-job.md`.
//!
//! Set `DATABASE_URL`, then: `cargo run -p examples --example jobs`

use handstamp::{BoxError, Job, Json, Outbox, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS users (id bigserial PRIMARY KEY, credit bigint NOT NULL)";

async fn sign_up(pool: &PgPool, outbox: &Outbox) -> sqlx::Result<()> {
    let mut tx = pool.begin().await?;
    let insert = "INSERT INTO users (credit) VALUES (0) RETURNING id";
    let user: i64 = sqlx::query_scalar(insert).fetch_one(&mut *tx).await?;
    outbox.submit(&mut tx, Job::new::<grant_bonus>(&user)).await?;
    tx.commit().await
}

#[idempotent(consumer = "bonuses", key = job_id, retention = "7 days")]
async fn grant_bonus(Json(user): Json<i64>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("UPDATE users SET credit = credit + 500 WHERE id = $1").bind(user).execute(conn).await?;
    Ok(())
}

#[idempotent(consumer = "totals", key = job_id, retention = "7 days", schedule = every("2s"))]
async fn report(conn: &mut PgConnection) -> sqlx::Result<()> {
    let select = "SELECT coalesce(sum(credit), 0)::bigint FROM users";
    let total: i64 = sqlx::query_scalar(select).fetch_one(conn).await?;
    println!("total credit: {total} cents");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    sqlx::raw_sql(TABLE).execute(&pool).await?;
    handstamp::migrate(&pool).await?;
    let mut worker =
        Worker::builder(pool.clone()).consume_enqueued::<grant_bonus>().consume_enqueued::<report>();
    let outbox = worker.outbox();
    let service = worker.run_with(|shutdown| async move {
        // Your HTTP server goes here.
        sign_up(&pool, &outbox).await?;
        shutdown.await;
        Ok::<_, BoxError>(())
    });
    Ok(service.await?)
}
