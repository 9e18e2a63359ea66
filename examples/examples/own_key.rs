//! A key function for an id in a header or in the payload, tombstones and rejected messages.
//!
//! Needs nothing installed: `cargo run -p examples --example own_key`

use handstamp::{BoxError, Json, Key, KeyError, Message, idempotent, reject};
use serde::Deserialize;
use sqlx::SqliteConnection;
use sqlx::sqlite::SqlitePoolOptions;

#[derive(Deserialize)]
struct Price {
    cents: i64,
}

#[derive(Deserialize)]
struct Envelope {
    id: String,
}

/// Newer producers send the id in a header, and older ones in the payload. An error parks the message.
fn event_id(message: &Message) -> Result<Key, KeyError> {
    let headers = message.headers();
    if let Some(id) = headers.get_all("event_id").flatten().next() {
        return Key::text(str::from_utf8(id).map_err(|_| KeyError::new("the event_id header is not text"))?);
    }
    let envelope: Envelope =
        message.json().map_err(|error| KeyError::new(format!("no event_id header, and no id: {error}")))?;
    Key::text(&envelope.id)
}

/// `None` is a tombstone: the price is gone.
#[idempotent(consumer = "prices", key = with(event_id))]
async fn price(price: Option<Json<Price>>, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    let cents = match price {
        Some(Json(Price { cents })) if cents <= 0 => return Err(reject("the price must be positive").into()),
        Some(Json(Price { cents })) => Some(cents),
        None => None,
    };
    sqlx::query("UPDATE products SET cents = ?").bind(cents).execute(conn).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let pool = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE products (cents INTEGER); INSERT INTO products VALUES (100)")
        .execute(&pool)
        .await?;
    let with_header = |id: &str| Message::builder().header("event_id", id);
    let first = r#"{"id": "evt-1", "cents": 250}"#;
    for message in [
        Message::builder().payload(first).build(),
        with_header("evt-1").payload(first).build(), // a duplicate
        with_header("evt-2").payload(r#"{"cents": -1}"#).build(), // rejected: parked, not retried
        Message::builder().payload(r#"{"cents": 300}"#).build(), // no id: parked
        with_header("evt-3").build(),                // a tombstone
    ] {
        let disposition = handstamp::apply::<price>(&pool, &message).await?;
        let cents: Option<i64> = sqlx::query_scalar("SELECT cents FROM products").fetch_one(&pool).await?;
        println!("{disposition:?}: the price is {cents:?}");
    }
    Ok(())
}
