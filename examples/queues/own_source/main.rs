//! Implements `Source` for a queue in a SQLite table, and applies a message that was sent twice once.
//!
//! ```sh
//! cargo run -p examples --example own_source
//! cargo test -p examples --example own_source    # the conformance suite
//! ```

#[cfg(test)]
mod conformance;
mod table_source;

use std::time::Duration;

use handstamp::{Json, Worker, idempotent};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{SqliteConnection, SqlitePool};

use table_source::{SCHEMA, TableSource};

#[idempotent(consumer = "table-credits", key = header("event_id"), order = none)]
async fn credit(Json(amount): Json<i64>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO deposits (amount) VALUES (?)").bind(amount).execute(conn).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let connect = |file: &str| {
        SqlitePool::connect_with(
            SqliteConnectOptions::new().filename(folder.path().join(file)).create_if_missing(true),
        )
    };
    let (queue, pool) = (connect("queue.db").await?, connect("wallet.db").await?);
    sqlx::raw_sql(SCHEMA).execute(&queue).await?;
    for _ in 0..2 {
        let send = r#"INSERT INTO messages (headers, payload) VALUES ('[["event_id", "evt-1"]]', CAST('500' AS BLOB))"#;
        sqlx::query(send).execute(&queue).await?;
    }
    sqlx::query("CREATE TABLE deposits (amount INTEGER NOT NULL)").execute(&pool).await?;
    handstamp::migrate(&pool).await?;
    let drained = async move {
        while let Ok(Some(_)) = sqlx::query("SELECT 1 FROM messages").fetch_optional(&queue).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    Worker::builder(pool.clone())
        .consume_from::<credit>(TableSource::new(folder.path().join("queue.db")))
        .with_graceful_shutdown(drained)
        .run()
        .await?;
    let balance: i64 = sqlx::query_scalar("SELECT sum(amount) FROM deposits").fetch_one(&pool).await?;
    println!("balance: {balance}");
    Ok(())
}
