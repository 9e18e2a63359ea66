//! Tools for testing handlers.
//!
//! Run any handler with [`apply`](crate::apply()) on a [`json_message`], then read what it left with [`published`],
//! [`enqueued`] and [`parked`]. [`register`] prepares the database. [`run_pending`] runs the jobs and events that follow,
//! [`run_with_retries`] also takes failing jobs to their end, and [`advance_timers`] fires timers.
//!
//! [`torture`] cancels a handler at its await points and rolls it back after it has returned. It also delivers the
//! messages twice concurrently, again afterwards, and in reverse order. Your closure reads the state to compare before
//! and after each trial:
//!
//! ```
//! # #[cfg(feature = "sqlite")] {
//! use handstamp::testing::torture;
//! use handstamp::{Json, Message, idempotent};
//! use sqlx::SqliteConnection;
//!
//! #[derive(serde::Deserialize)]
//! struct Deposit { account_id: i64, amount: i64 }
//!
//! #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
//! async fn credit(Json(d): Json<Deposit>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
//!     sqlx::query("UPDATE accounts SET balance = balance + ? WHERE id = ?")
//!         .bind(d.amount).bind(d.account_id).execute(conn).await?;
//!     Ok(())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! // In a `#[sqlx::test]` the pool is given.
//! let pool = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await.unwrap();
//! sqlx::raw_sql("CREATE TABLE accounts (id INTEGER, balance INTEGER); INSERT INTO accounts VALUES (7, 0)")
//!     .execute(&pool).await.unwrap();
//! let deposit = |id| Message::builder().header("event_id", id).payload(r#"{"account_id": 7, "amount": 5}"#).build();
//!
//! let balance = async || sqlx::query_scalar::<_, i64>("SELECT balance FROM accounts").fetch_one(&pool).await.unwrap();
//! torture::<credit>(&pool, &[deposit("evt-1"), deposit("evt-2")], balance).await.unwrap();
//! assert_eq!(balance().await, 10);
//! # }
//! # main(); }
//! ```
//!
//! [`MockBroker`] is an in-process Kafka broker for testing a whole worker. [`advance`] simulates the passage of time
//! for testing `retention`. [`MemoryQueue`] stands in for a queue broker, and [`conformance`] tests a `Source`.

#[cfg(feature = "sqlite")]
pub mod conformance;

pub use crate::worker::{PendingRun, run_pending, run_with_retries};
#[cfg(feature = "http")]
#[doc(inline)]
pub use handstamp_http::sign_webhook;
#[cfg(feature = "kafka")]
pub use handstamp_kafka::MockBroker;
#[doc(inline)]
pub use handstamp_testing::{
    Fault, Look, MemoryQueue, MemorySource, Parked, Published, TortureError, Trial, advance, advance_timers,
    enqueued, json_message, parked, published, register, torture, torture_with_state,
};
