use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{Record, eventually};
use sqlx::{Connection, PgConnection};

use crate::fixture::WorkerFixture;

pub const GATE: i64 = 7;

/// A lock in the database that holds handlers inside their transactions, in whatever process they run.
pub struct Gate(PgConnection);

impl Gate {
    /// Closes it. There is one in each database.
    pub async fn close(fixture: &WorkerFixture) -> Self {
        let mut connection = fixture.connect().await;
        sqlx::query("SELECT pg_advisory_lock($1)").bind(GATE).execute(&mut connection).await.expect("a lock");
        Self(connection)
    }

    /// Waits until `count` handlers stand before it.
    pub async fn wait_for_handlers(&mut self, count: i64) {
        eventually(Duration::from_secs(30), async || {
            let waiting: i64 = sqlx::query_scalar(
                "SELECT count(*) FROM pg_stat_activity
                 WHERE datname = current_database() AND state = 'active' AND query LIKE 'DO $gate$%'",
            )
            .fetch_one(&mut self.0)
            .await?;
            ensure!(waiting == count, "{waiting} handlers wait, not {count}");
            Ok(())
        })
        .await;
    }

    /// Lets everyone through.
    pub async fn open(self) {
        self.0.close().await.expect("the server answers");
    }
}

/// A message whose handler waits at the gate.
pub fn gated(event: &str) -> Record {
    Record::new(format!(r#"{{"gate":{GATE}}}"#)).header("event_id", event)
}
