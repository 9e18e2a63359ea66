//! An application transaction that holds rows which the handler updates.

use std::time::Duration;

use anyhow::{Result, ensure};
use sqlx::Connection;
use tokio::time::{Instant, sleep};

use crate::faults::testbed::Testbed;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Never waits, so that it cannot be the victim of a deadlock.
const LOCK: &str = "SELECT FROM account WHERE id % 10 = 0 FOR UPDATE SKIP LOCKED";
const IS_BLOCKING: &str = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))";

/// Locks one account in ten.
pub async fn inject(testbed: &Testbed, duration: Duration) -> Result<()> {
    let mut connection = testbed.connect().await?;
    let mut transaction = connection.begin().await?;
    sqlx::query(LOCK).execute(&mut *transaction).await?;
    let (deadline, mut has_blocked) = (Instant::now() + duration, false);
    while Instant::now() < deadline {
        has_blocked |= sqlx::query_scalar::<_, bool>(IS_BLOCKING).fetch_one(&mut *transaction).await?;
        sleep(POLL_INTERVAL).await;
    }
    transaction.commit().await?;
    ensure!(has_blocked, "no handler waited for a locked row");
    Ok(())
}
