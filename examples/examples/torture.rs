//! Three handlers that pass every ordinary test and lose or double money in production, and the test kit that finds out.
//!
//! Needs nothing installed: `cargo run -p examples --example torture`

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};

use handstamp::testing::{TortureError, torture};
use handstamp::{Message, Text, idempotent};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{SqliteConnection, SqlitePool};
use tempfile::{TempDir, tempdir};

async fn credit(conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("UPDATE account SET balance = balance + 1").execute(conn).await.map(drop)
}

/// The emails that were sent.
static SENT: AtomicI64 = AtomicI64::new(0);

// A rollback cannot undo an email.
#[idempotent(consumer = "mails", key = header("event_id"))]
async fn mails(conn: &mut SqliteConnection) -> sqlx::Result<()> {
    SENT.fetch_add(1, Ordering::Relaxed);
    credit(conn).await
}

/// The events that this process has seen.
static SEEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

// The first attempt may be rolled back, and the second finds that there is nothing to do.
#[idempotent(consumer = "remembers", key = header("event_id"))]
async fn remembers(Text(event): Text, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    let new = SEEN.lock().unwrap_or_else(PoisonError::into_inner).insert(event);
    if new { credit(conn).await } else { Ok(()) }
}

// These writes commit even if the inbox transaction rolls back.
#[idempotent(consumer = "commits", key = header("event_id"))]
async fn commits(conn: &mut SqliteConnection) -> sqlx::Result<()> {
    credit(conn).await?;
    sqlx::raw_sql("COMMIT").execute(conn).await.map(drop)
}

async fn database(folder: &TempDir) -> sqlx::Result<SqlitePool> {
    let file = SqliteConnectOptions::new().filename(folder.path().join("test.db")).create_if_missing(true);
    let pool = SqlitePool::connect_with(file).await?;
    sqlx::raw_sql("CREATE TABLE account (balance INTEGER); INSERT INTO account VALUES (0)")
        .execute(&pool)
        .await?;
    Ok(pool)
}

/// Reads the handler's observable effects: the balance and the emails sent.
async fn look(pool: &SqlitePool) -> (i64, i64) {
    let balance = sqlx::query_scalar("SELECT balance FROM account").fetch_one(pool).await;
    (balance.expect("the query succeeds"), SENT.load(Ordering::Relaxed))
}

fn report(ended: Result<usize, TortureError>) {
    match ended {
        Ok(trials) => println!("safe in {trials} trials\n"),
        Err(error) => println!("{error}\n"),
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let events = ["evt-1", "evt-2"].map(|id| Message::builder().header("event_id", id).payload(id).build());
    let folders = [tempdir()?, tempdir()?, tempdir()?];
    let pool = database(&folders[0]).await?;
    report(torture::<mails>(&pool, &events, async || look(&pool).await).await);
    let pool = database(&folders[1]).await?;
    report(torture::<remembers>(&pool, &events, async || look(&pool).await).await);
    let pool = database(&folders[2]).await?;
    report(torture::<commits>(&pool, &events, async || look(&pool).await).await);
    Ok(())
}
