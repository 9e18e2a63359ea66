//! Records the cost of each language model call once, although both the caller and the gateway report it.
//!
//! Needs nothing installed: `cargo run -p examples --example spend`

use handstamp::{Json, Message, idempotent};
use serde::Deserialize;
use sqlx::SqliteConnection;
use sqlx::sqlite::SqlitePoolOptions;

#[derive(Deserialize)]
struct Usage {
    team: String,
    microdollars: i64,
}

// Every report has the provider's response id. A report with the same id and another price is parked
// as a collision.
#[idempotent(consumer = "model-spend", key = json("/response_id"))]
async fn book(Json(usage): Json<Usage>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query(
        "INSERT INTO spend VALUES (?1, ?2) ON CONFLICT (team) DO UPDATE SET microdollars = microdollars + ?2",
    )
    .bind(usage.team)
    .bind(usage.microdollars)
    .execute(conn)
    .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Use one connection: each would get a separate in-memory database.
    let pool = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE spend (team TEXT PRIMARY KEY, microdollars INTEGER NOT NULL)")
        .execute(&pool)
        .await?;

    for (response, price) in [("resp_1", 4_200), ("resp_2", 900), ("resp_1", 4_200), ("resp_2", 950)] {
        let payload =
            format!(r#"{{"response_id": "{response}", "team": "search", "microdollars": {price}}}"#);
        let disposition =
            handstamp::apply::<book>(&pool, &Message::builder().payload(payload).build()).await?;
        println!("{response} for {price}: {disposition:?}");
    }

    let spent: i64 =
        sqlx::query_scalar("SELECT microdollars FROM spend WHERE team = 'search'").fetch_one(&pool).await?;
    println!("the team has spent {spent} microdollars");
    Ok(())
}
