//! Two workers whose jobs and stored messages do what their payload says.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use handstamp::testing::register;
use handstamp::{BoxError, Health, Job, Json, Message, Period, State, Worker, idempotent, postpone, reject};
use handstamp_inbox::apply::{Batch, BatchRow, Consumer, Origin, QueueOrigin, Tenure, WaitingOrigin};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually, reached};
use serde::{Deserialize, Serialize};
use sqlx::pool::PoolOptions;

use super::super::handlers::record;
use super::super::timers::{HOUR, OUTBOX};
use super::super::{Connection, Store, effects, execute, limited_calls, new_database};
use crate::database::{Database, WAIT_TIMEOUT};

/// Stored messages have the keys from this one on, so that none shares a key with a job.
const FIRST_STORED_KEY: u32 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Behaviour {
    Succeeds,
    FailsOnce,
    PostponesOnce,
    /// The others last until the job is released.
    Fails,
    Rejects,
    Postpones,
    Hangs,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Work {
    pub number: u32,
    pub is_ordered: bool,
    pub key: Option<u32>,
    pub behaviour: Behaviour,
}

impl Work {
    pub fn consumer(self) -> &'static str {
        match self.key {
            Some(FIRST_STORED_KEY..) => "stored",
            _ if self.is_ordered => "ordered",
            _ => "unordered",
        }
    }

    pub fn job(self) -> Job {
        let job = if self.is_ordered { Job::new::<ordered>(&self) } else { Job::new::<unordered>(&self) };
        self.key.into_iter().fold(job, |job, key| job.key(key.to_string()))
    }
}

#[derive(Default)]
pub struct Script {
    pub calls: BTreeMap<u32, u32>,
    pub released: BTreeSet<u32>,
    /// The ordered keys whose handler is running.
    running: BTreeSet<u32>,
    overlaps: Vec<Work>,
}

type Shared = Arc<Mutex<Script>>;

struct Call<'a>(&'a Shared, Option<u32>);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.0.lock().unwrap().running.retain(|key| Some(*key) != self.1);
    }
}

async fn run(work: Work, script: &Shared, conn: &mut Connection) -> Result<(), BoxError> {
    let key = work.key.filter(|_| work.is_ordered);
    let _call = Call(script, key);
    let is_first = {
        let script = &mut *script.lock().unwrap();
        script.overlaps.extend(key.is_some_and(|key| !script.running.insert(key)).then_some(work));
        let calls = script.calls.entry(work.number).or_default();
        *calls += 1;
        // The first call may be part of a batch, which uses no attempt.
        *calls <= 2
    };
    let is_released = || script.lock().unwrap().released.contains(&work.number);
    while work.behaviour == Behaviour::Hangs && !is_released() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    match work.behaviour {
        _ if is_released() => {}
        Behaviour::FailsOnce if is_first => return Err("a brief fault".into()),
        Behaviour::PostponesOnce if is_first => return Err(postpone(Duration::from_millis(1)).into()),
        Behaviour::Fails => return Err("the tenant's server is down".into()),
        Behaviour::Rejects => return Err(reject("no such account").into()),
        Behaviour::Postpones => return Err(postpone(HOUR).into()),
        _ => {}
    }
    Ok(record(&work.number.to_string(), conn).await?)
}

#[idempotent(consumer = "ordered", key = header("event_id"), timeout = "5 minutes")]
pub async fn ordered(
    Json(work): Json<Work>,
    State(script): State<Shared>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    run(work, &script, conn).await
}

#[idempotent(consumer = "unordered", key = header("event_id"), timeout = "5 minutes", order = none)]
async fn unordered(
    Json(work): Json<Work>,
    State(script): State<Shared>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    run(work, &script, conn).await
}

#[idempotent(consumer = "stored", key = header("event_id"), timeout = "5 minutes", mode = stored, workers = 1)]
async fn stored(
    Json(work): Json<Work>,
    State(script): State<Shared>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    run(work, &script, conn).await
}

#[idempotent(consumer = "ticks", key = header("event_id"))]
pub async fn tick(period: Period, conn: &mut Connection) -> Result<(), BoxError> {
    let due = i64::try_from(period.due.duration_since(UNIX_EPOCH)?.as_millis())?;
    Ok(sqlx::query("INSERT INTO ticks VALUES ($1)").bind(due).execute(conn).await.map(drop)?)
}

pub struct Service {
    pub database: Database<Store>,
    pub script: Shared,
    pub health: Vec<Health>,
    workers: Vec<Running>,
    next: u32,
}

impl Service {
    pub async fn new() -> Self {
        let database = new_database().await;
        register::<ordered>(&database.pool).await.unwrap();
        register::<unordered>(&database.pool).await.unwrap();
        register::<stored>(&database.pool).await.unwrap();
        execute(&database, "CREATE TABLE ticks (due int8); CREATE TABLE starts (at int8)").await;
        Self { database, script: Shared::default(), health: Vec::new(), workers: Vec::new(), next: 0 }
    }

    pub async fn start(&mut self) {
        self.start_with(Intervals::default()).await;
    }

    pub async fn start_with(&mut self, intervals: Intervals) {
        let options = (*self.database.pool.connect_options()).clone();
        let pool = PoolOptions::<Store>::new().max_connections(9).connect_lazy_with(options);
        let worker = Worker::builder(pool).state(Arc::clone(&self.script));
        let worker = worker.consume_enqueued::<ordered>().consume_enqueued::<unordered>();
        let worker = limited_calls::add(worker.consume_enqueued::<stored>().consume_enqueued::<tick>());
        let health = worker.health();
        self.workers.push(Running::with_intervals(worker, intervals));
        eventually(WAIT_TIMEOUT, async || {
            ensure!(health.report().serving, "{health:?}");
            Ok(())
        })
        .await;
        self.health.push(health);
    }

    /// Ends all workers without a shutdown, and lets their leases expire.
    pub async fn kill(&mut self) {
        for worker in self.workers.drain(..) {
            worker.kill().await;
        }
        self.health.clear();
        eventually(WAIT_TIMEOUT, async || {
            ensure!(Arc::strong_count(&self.script) == 1, "a job is still running");
            Ok(())
        })
        .await;
        let expire =
            "UPDATE {dead_letters} SET replay_at = parked_at WHERE taken > 0 AND replay_at IS NOT NULL";
        execute(&self.database, expire).await;
    }

    pub async fn stop(&mut self) {
        for worker in self.workers.drain(..) {
            worker.stop().await.unwrap();
        }
        let overlaps = &self.script.lock().unwrap().overlaps;
        assert!(overlaps.is_empty(), "these ran beside a job with their key: {overlaps:?}");
    }

    pub fn work(&mut self, is_ordered: bool, key: Option<u32>, behaviour: Behaviour) -> Work {
        self.next += 1;
        Work { number: self.next, is_ordered, key, behaviour }
    }

    /// Submits equal jobs in one transaction.
    pub async fn submit(
        &mut self,
        count: u32,
        is_ordered: bool,
        key: Option<u32>,
        behaviour: Behaviour,
    ) -> Vec<Work> {
        let works: Vec<_> = (0..count).map(|_| self.work(is_ordered, key, behaviour)).collect();
        let mut transaction = self.database.pool.begin().await.unwrap();
        OUTBOX.submit_all(&mut transaction, works.iter().map(|work| work.job())).await.unwrap();
        transaction.commit().await.unwrap();
        works
    }

    /// Stores a message as a queue's reader does. Two workers that read one queue would store in no known order.
    pub async fn store(&mut self, key: u32, behaviour: Behaviour) -> Work {
        let work = self.work(true, Some(FIRST_STORED_KEY + key), behaviour);
        let message = Message::builder().header("event_id", work.number.to_string()).key(key.to_string());
        let message = message.payload(serde_json::to_string(&work).unwrap()).build();
        let batch = Batch { origin: Origin::Queue(QueueOrigin::from("events")), ..Batch::direct() };
        let consumer = Consumer::<Store>::of::<stored>(&self.script);
        let connections = Connections::of(&self.database.pool);
        consumer.run(&connections, &[&message], &batch, Box::pin(pending())).await.unwrap();
        work
    }

    /// Tries a stored message as another worker would. It may be told to wait.
    pub async fn run_stored(&self, row: &WaitingRow) {
        let consumer = Consumer::<Store>::of::<stored>(&self.script);
        let origin =
            WaitingOrigin { rows: vec![BatchRow::of(consumer.spec(), row)], tenure: Tenure::Unchecked };
        let batch = Batch { origin: Origin::Waiting(origin), ..Batch::direct() };
        let connections = Connections::of(&self.database.pool);
        if let Err(failed) = consumer.run(&connections, &[&row.message()], &batch, Box::pin(pending())).await
        {
            assert!(failed.failure.is_retryable(), "{}", failed.failure);
        }
    }

    pub fn release(&self, works: &[Work]) {
        self.script.lock().unwrap().released.extend(works.iter().map(|work| work.number));
    }

    pub fn calls(&self, works: &[Work]) -> u32 {
        let script = self.script.lock().unwrap();
        works.iter().filter_map(|work| script.calls.get(&work.number)).sum()
    }

    pub async fn until_called(&self, works: &[Work], calls: u32) {
        eventually(WAIT_TIMEOUT, async || {
            reached(self.calls(works).min(calls), calls).context("too few calls")
        })
        .await;
    }

    /// Returns the numbers of the jobs that have committed, in the order of their writes.
    pub async fn applied(&self) -> Vec<u32> {
        effects(&self.database).await.iter().map(|number| number.parse().unwrap()).collect()
    }

    pub async fn until_applied(&self, works: &[Work]) {
        eventually(WAIT_TIMEOUT, async || {
            let applied: BTreeSet<_> = self.applied().await.into_iter().collect();
            let waiting: Vec<_> = works.iter().filter(|work| !applied.contains(&work.number)).collect();
            reached(waiting.len(), 0).with_context(|| format!("{:?} and others wait", waiting[0]))
        })
        .await;
    }
}
