//! Events that carry a whole state arrive in any order, and an older one does not overwrite a newer.
//!
//! Needs nothing installed: `cargo run -p examples --example projection`

use handstamp::{Json, Message, idempotent};
use serde::Deserialize;
use sqlx::SqliteConnection;
use sqlx::sqlite::SqlitePoolOptions;

#[derive(Deserialize)]
struct Subscription {
    id: i64,
    plan: String,
}

// The key detects duplicates, and the version detects stale events.
#[idempotent(
    consumer = "subscriptions",
    key = json("/event_id"),
    newer(json("/updated_at"), per = json("/id"), equal = apply),
)]
async fn project(Json(now): Json<Subscription>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query(
        "INSERT INTO subscriptions VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET plan = excluded.plan",
    )
    .bind(now.id)
    .bind(now.plan)
    .execute(conn)
    .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Use one connection: each would get a separate in-memory database.
    let pool = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE subscriptions (id INTEGER PRIMARY KEY, plan TEXT NOT NULL)")
        .execute(&pool)
        .await?;

    for (event, time, plan) in
        [("e1", "10:00", "free"), ("e3", "12:00", "team"), ("e2", "11:00", "solo"), ("e3", "12:00", "team")]
    {
        let payload = format!(
            r#"{{"event_id": "{event}", "updated_at": "2026-05-04T{time}:00Z", "id": 7, "plan": "{plan}"}}"#
        );
        let disposition =
            handstamp::apply::<project>(&pool, &Message::builder().payload(payload).build()).await?;
        println!("{event} of {time}, {plan}: {disposition:?}");
    }

    let plan: String =
        sqlx::query_scalar("SELECT plan FROM subscriptions WHERE id = 7").fetch_one(&pool).await?;
    println!("the plan is {plan}");
    Ok(())
}
