//! Measures whether `job_status` slows down as the backlog grows.

use std::time::Instant;

use anyhow::{Result, ensure};
use handstamp::{Job, JobRef, JobState, Outbox, idempotent};
use handstamp_tests::TestDatabase;
use serde_json::json;
use sqlx::{Connection as _, PgConnection};
use uuid::Uuid;

use crate::benchmarks::output::{Output, Table};
use crate::benchmarks::statistics::median;

const SIZES: [usize; 2] = [10_000, 1_000_000];
const LOOKUPS_PER_ROUND: u64 = 1_000;
const MAX_RATIO: f64 = 2.0;

#[idempotent(consumer = "waiting", key = job_id)]
async fn never_run(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

struct WaitingJobs {
    ids: Vec<String>,
    connection: PgConnection,
    _database: TestDatabase,
}

impl WaitingJobs {
    async fn submit(count: usize) -> Result<Self> {
        eprintln!("submitting {count} jobs");
        let database = TestDatabase::new().await;
        handstamp::testing::register::<never_run>(database.pool()).await?;
        let (mut connection, mut ids) = (database.connect_directly().await, Vec::with_capacity(count));
        while ids.len() < count {
            let mut transaction = connection.begin().await?;
            let jobs = vec![Job::new::<never_run>(&()); 1_000];
            ids.extend(Outbox::without_relay().submit_all(&mut transaction, jobs).await?);
            transaction.commit().await?;
        }
        Ok(Self { ids, connection, _database: database })
    }

    /// Returns the milliseconds that a random job's lookup takes.
    async fn look_up(&mut self) -> Result<f64> {
        let id = &self.ids[usize::try_from(Uuid::new_v4().as_fields().0)? % self.ids.len()];
        let (job, started) = (JobRef::new::<never_run>(id), Instant::now());
        let status = Outbox::without_relay().job_status(&mut self.connection, job).await?;
        let elapsed = started.elapsed();
        ensure!(status.is_some_and(|status| status.state == JobState::Waiting), "job {id} is not waiting");
        Ok(elapsed.as_secs_f64() * 1_000.0)
    }
}

/// Fills each database once, and alternates the lookups so that other load affects both alike.
pub async fn run(rounds: u64, output: &Output) -> Result<Vec<String>> {
    let mut backlogs = [WaitingJobs::submit(SIZES[0]).await?, WaitingJobs::submit(SIZES[1]).await?];
    let mut samples: [Vec<f64>; 2] = [Vec::new(), Vec::new()];
    for _ in 0..rounds * LOOKUPS_PER_ROUND {
        for (backlog, times) in backlogs.iter_mut().zip(&mut samples) {
            times.push(backlog.look_up().await?);
        }
    }
    let medians: [f64; 2] = samples.map(median);
    let ratio = medians[1] / medians[0];
    let mut table = Table::with_head(["waiting jobs", "job_status p50 ms"]);
    for (size, time) in SIZES.into_iter().zip(medians) {
        table.add([size.to_string(), format!("{time:.3}")]);
    }
    table.add(["ratio".to_owned(), format!("{ratio:.2}")]);
    output.print(&[json!({ "waiting_jobs": SIZES, "status_ms": medians, "status_ratio": ratio })], &table)?;
    let failure =
        (ratio > MAX_RATIO).then(|| format!("the ratio of `job_status` is {ratio:.2}, over {MAX_RATIO}"));
    Ok(failure.into_iter().collect())
}
