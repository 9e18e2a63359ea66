//! The time from the commit of a job until its handler starts, in one process.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use handstamp::{BoxError, Effects, EventId, Job, Json, Outbox, State, Worker, idempotent};
use shipped::{CREDIT, Deposit, RECORD};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::load::{Load, PAUSE, Sample, WARM_UP};
use crate::benchmarks::consumers::Meter;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::feed::{ACCOUNTS, deposit};
use crate::benchmarks::throughput::database_url;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A job's id, and when its handler started.
type Start = (String, Instant);

/// It takes `Effects`, because jobs that wait for each statement could not keep up with the highest rate on a slow link.
#[idempotent(consumer = "credits", key = job_id)]
fn credit(
    EventId(id): EventId,
    Json(deposit): Json<Deposit>,
    State(starts): State<UnboundedSender<Start>>,
    effects: &mut Effects,
) -> Result<(), BoxError> {
    starts.send((id.clone(), Instant::now()))?;
    effects.execute(CREDIT, (deposit.amount, deposit.account));
    effects.execute(RECORD, (id, deposit.account, deposit.amount));
    Ok(())
}

/// Submits one load after the other beside one worker.
pub async fn run(is_remote: bool, loads: &[Load]) -> Result<Vec<Sample>> {
    let mut bench_db = BenchDatabase::open().await?;
    bench_db.require_durability().await?;
    bench_db.checkpoint().await?;
    let url = database_url(bench_db.options(), is_remote.into())?;
    let pool = PgPoolOptions::new().max_connections(20).connect(&url).await?;
    handstamp::testing::register::<credit>(&pool).await?;
    let (sender, mut starts) = unbounded_channel::<Start>();
    let worker = Worker::builder(pool.clone()).state(sender).consume_enqueued::<credit>();
    let sweep = async {
        let mut samples = Vec::new();
        measure(&pool, &mut starts, &Load::new(WARM_UP, 1)).await?;
        for load in loads {
            samples.push(measure(&pool, &mut starts, load).await?);
        }
        anyhow::Ok(samples)
    };
    let samples = tokio::select! {
        ended = Box::pin(worker.run()) => bail!("the worker stopped early: {ended:?}"),
        samples = sweep => samples?,
    };
    bench_db.verify_applied_once().await?;
    Ok(samples)
}

async fn measure(pool: &PgPool, starts: &mut UnboundedReceiver<Start>, load: &Load) -> Result<Sample> {
    let (meter, outbox) = (Meter::of(pool).await?, Outbox::without_relay().wake_workers(pool));
    let (before, begun, mut submissions) = (meter.used(), Instant::now(), Vec::new());
    for (number, time) in (0..).zip(&load.0) {
        sleep_until(begun + *time).await;
        let (pool, outbox, job) =
            (pool.clone(), outbox.clone(), Job::new::<credit>(&deposit(number, ACCOUNTS)?));
        submissions.push(tokio::spawn(async move {
            let mut transaction = pool.begin().await?;
            let id = outbox.submit(&mut transaction, job).await?;
            transaction.commit().await.map(|()| (id, Instant::now()))
        }));
    }
    let mut commits: HashMap<_, _> =
        try_join_all(submissions).await?.into_iter().collect::<Result<_, _>>()?;
    let mut delays = Vec::new();
    while !commits.is_empty() {
        let (id, started) = timeout(START_TIMEOUT, starts.recv()).await?.context("the worker has stopped")?;
        delays.extend(commits.remove(&id).map(|committed| started.saturating_duration_since(committed)));
    }
    sleep(PAUSE).await;
    Ok(Sample { delays, database_ms: meter.used().since(before).database_ms })
}
