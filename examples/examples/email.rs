//! A mail server without idempotency keys never responds. The message is parked, so the email is not sent twice.
//!
//! ```sh
//! eval "$(tests/services env)"      # after `tests/services up`: leases need PostgreSQL
//! cargo run -p examples --example email
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use handstamp::{BoxError, Effects, Json, Message, State, apply_with_state, idempotent};
use serde::Deserialize;
use sqlx::PgPool;

#[derive(Deserialize)]
struct Welcome {
    address: String,
}

/// A mail server that sends the email but whose response is lost.
#[derive(Clone, Default)]
struct MailServer(Arc<AtomicU32>);

impl MailServer {
    async fn send(&self, address: &str) -> io::Result<()> {
        println!("to {address}: welcome!");
        self.0.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(200)).await;
        Err(io::ErrorKind::TimedOut.into())
    }
}

// Use `on_unknown = retry` if a duplicate email is better than a missing one.
#[idempotent(consumer = "example-welcomes", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park)]
async fn welcome(
    Json(new): Json<Welcome>,
    State(server): State<MailServer>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    server.send(&new.address).await?;
    fx.execute("INSERT INTO example_welcomes (address) VALUES ($1)", (new.address,));
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to a PostgreSQL URL; `tests/services env` prints one")?;
    let pool = PgPool::connect(&url).await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE IF NOT EXISTS example_welcomes (address text)").execute(&pool).await?;

    let server = MailServer::default();
    let event_id = uuid::Uuid::now_v7().to_string();
    let event =
        Message::builder().header("event_id", event_id).payload(r#"{"address": "ada@example.com"}"#).build();
    for delivery in ["first", "second"] {
        match apply_with_state::<welcome>(&pool, &server, &event).await {
            Ok(disposition) => println!("{delivery} delivery: {disposition:?}"),
            Err(error) => println!("{delivery} delivery: {error}"),
        }
    }
    println!("e-mails sent: {}", server.0.load(Ordering::Relaxed));
    println!("`handstamp dlq list` shows the calls that an operator must check");
    Ok(())
}
