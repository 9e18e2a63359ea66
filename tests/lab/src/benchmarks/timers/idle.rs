//! Measures one database's load from another, so that the measurement adds nothing to it.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use handstamp_tests::postgres_direct_url;
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, sleep};

use crate::benchmarks::comparison::per_second;
use crate::benchmarks::consumers::Meter;

const USAGE: &str = "
    SELECT blks_hit + blks_read, ARRAY (SELECT pid FROM pg_stat_activity WHERE datname = $1)
    FROM pg_stat_database WHERE datname = $1";

/// Returns the pages per second and, if PostgreSQL's processes are visible, the CPU milliseconds per second.
pub async fn measure(database: &str, window: Duration) -> Result<(f64, Option<f64>)> {
    let mut connection = PgConnection::connect(&postgres_direct_url()).await?;
    let (pages_before, cpu_before) = read(&mut connection, database).await?;
    let started = Instant::now();
    sleep(window).await;
    let (pages, cpu) = read(&mut connection, database).await?;
    let seconds = started.elapsed().as_secs_f64();
    let used: u64 = cpu
        .iter()
        .map(|(process, total)| total.saturating_sub(cpu_before.get(process).copied().unwrap_or(0)))
        .sum();
    Ok((
        per_second(pages.abs_diff(pages_before), seconds),
        (used > 0).then(|| per_second(used, seconds) / 1e6),
    ))
}

/// Returns the pages so far, and each backend's CPU nanoseconds.
async fn read(connection: &mut PgConnection, database: &str) -> Result<(i64, HashMap<i32, u64>)> {
    let (pages, backends): (i64, Vec<i32>) =
        sqlx::query_as(USAGE).bind(database).fetch_one(connection).await?;
    Ok((
        pages,
        backends.into_iter().filter_map(|process| Some((process, Meter::backend_ns(process)?))).collect(),
    ))
}
