//! A snapshot that stays open, as a backup's does, so that PostgreSQL retains every dead row version.

use std::time::Duration;

use sqlx::ConnectOptions;
use sqlx::postgres::PgConnectOptions;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Holds a snapshot until it is released or dropped, and takes a new one after a database restart.
pub struct LongSnapshot {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Duration>,
}

impl LongSnapshot {
    pub fn start(database: PgConnectOptions) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut longest = Duration::ZERO;
            loop {
                tokio::select! {
                    _ = &mut stopped => break,
                    _ = hold(&database, &mut longest) => {}
                }
                sleep(POLL_INTERVAL).await;
            }
            longest
        });
        Self { stop, task }
    }

    /// Returns the greatest age that a snapshot reached.
    pub async fn release(self) -> Duration {
        let _ended = self.stop.send(());
        self.task.await.expect("the snapshot's task panicked")
    }
}

/// Runs until the connection fails. It reads no table, because that lock would block an incident's `ALTER TABLE`.
async fn hold(database: &PgConnectOptions, longest: &mut Duration) -> sqlx::Result<()> {
    let mut connection = database.connect().await?;
    sqlx::query("BEGIN ISOLATION LEVEL REPEATABLE READ").execute(&mut connection).await?;
    let started = Instant::now();
    loop {
        sqlx::query("SELECT 1").execute(&mut connection).await?;
        *longest = started.elapsed().max(*longest);
        sleep(POLL_INTERVAL).await;
    }
}
