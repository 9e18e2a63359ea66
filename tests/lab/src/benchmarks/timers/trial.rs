//! One variant: a database, its waiting timers, and a worker with `batch = 500`.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use handstamp::{Job, Json, Outbox, Timer, Worker, WorkerError, idempotent};
use handstamp_tests::eventually;
use sqlx::{Connection, PgConnection, PgPool};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::idle;
use super::report::TimerResults;
use crate::benchmarks::comparison::per_second;
use crate::benchmarks::database::BenchDatabase;

const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lets the worker become idle again, and meets its polls at a different phase each time.
const SAMPLE_SPACING_MS: i64 = 771;
const DAY_MS: i64 = 86_400_000;

const CALLS: &str = "CREATE TABLE calls (
    number int8 NOT NULL, at_ms float8 NOT NULL DEFAULT extract(epoch FROM clock_timestamp()) * 1000)";
/// Adds `$1` named timers, which are due a millisecond apart after `$2`.
const FILL: &str = "
    INSERT INTO handstamp.timers (id, name, due_ms, consumer, publisher, destination, topic, event_id, payload, headers)
    SELECT lpad(due::text, 36, '0'), 'order-' || due, due, (SELECT id FROM handstamp.consumers WHERE name = 'timed'),
           0, '', '', gen_random_uuid()::text, convert_to(due::text, 'UTF8'), ''::bytea
    FROM generate_series($2 + 1, $2 + $1) AS due";

/// A timer's number is its due time.
#[idempotent(consumer = "timed", key = header("event_id"), batch = 500)]
async fn record_call(Json(number): Json<i64>, connection: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO calls VALUES ($1)").bind(number).execute(connection).await.map(drop)
}

pub struct Trial {
    worker: JoinHandle<Result<(), WorkerError>>,
    /// Dropping this stops the worker.
    stop: oneshot::Sender<()>,
    connection: PgConnection,
    bench_db: BenchDatabase,
    results: TimerResults,
}

impl Trial {
    pub async fn start(waiting: u32) -> Result<Self> {
        let mut bench_db = BenchDatabase::of(0).await?;
        bench_db.require_durability().await?;
        let mut connection = PgConnection::connect_with(&bench_db.options()).await?;
        sqlx::raw_sql(CALLS).execute(&mut connection).await?;
        let builder =
            Worker::builder(PgPool::connect_lazy_with(bench_db.options())).consume_enqueued::<record_call>();
        let health = builder.health();
        let (stop, stopped) = oneshot::channel::<()>();
        let worker = tokio::spawn(
            builder
                .with_graceful_shutdown(async {
                    let _dropped = stopped.await;
                })
                .run(),
        );
        eventually(WAIT_TIMEOUT, async || {
            ensure!(health.is_ready(), "{:?}", health.report());
            Ok(())
        })
        .await;
        let mut trial = Self {
            worker,
            stop,
            connection,
            bench_db,
            results: TimerResults { waiting, ..TimerResults::default() },
        };
        let tomorrow = trial.now_ms().await? + DAY_MS;
        trial.fill(waiting, tomorrow).await?;
        sqlx::raw_sql("VACUUM ANALYZE").execute(&mut trial.connection).await?;
        trial.bench_db.checkpoint().await?;
        Ok(trial)
    }

    pub async fn measure_idle(&mut self, window: Duration) -> Result<()> {
        let options = self.bench_db.options();
        let (pages, cpu_ms) =
            idle::measure(options.get_database().context("the database has no name")?, window).await?;
        self.results.idle_pages_per_second.push(pages);
        self.results.idle_cpu_ms_per_second.extend(cpu_ms);
        Ok(())
    }

    pub async fn measure_lateness(&mut self, samples: u32) -> Result<()> {
        let mut due = self.now_ms().await?;
        for _ in 0..samples {
            due += SAMPLE_SPACING_MS;
            let timer = Timer::at(
                UNIX_EPOCH + Duration::from_millis(due.unsigned_abs()),
                Job::new::<record_call>(&due),
            );
            Outbox::without_relay().schedule(&mut self.connection, timer).await?;
        }
        self.until_called(samples).await?;
        let late: Vec<f64> = sqlx::query_scalar("SELECT at_ms - number FROM calls ORDER BY 1")
            .fetch_all(&mut self.connection)
            .await?;
        ensure!(late[0] >= 0.0, "a timer fired {} ms early", -late[0]);
        [self.results.late_min_ms, self.results.late_p50_ms, self.results.late_max_ms] =
            [0, (late.len() - 1) / 2, late.len() - 1].map(|rank| late[rank]);
        self.verify_and_clear().await
    }

    /// Measures from the first call to the last, which leaves out the enqueueing and the wait for a poll.
    pub async fn measure_jobs(&mut self, jobs: u32) -> Result<()> {
        let mut transaction = self.connection.begin().await?;
        for number in 0..i64::from(jobs) {
            Outbox::without_relay().submit(&mut transaction, Job::new::<record_call>(&number)).await?;
        }
        transaction.commit().await?;
        self.until_called(jobs).await?;
        let seconds: f64 = sqlx::query_scalar("SELECT (max(at_ms) - min(at_ms)) / 1000 FROM calls")
            .fetch_one(&mut self.connection)
            .await?;
        self.results.jobs_per_second.push(f64::from(jobs - 1) / seconds);
        self.verify_and_clear().await
    }

    pub async fn measure_backlog(&mut self, backlog: u32) -> Result<()> {
        let now = self.now_ms().await?;
        self.fill(backlog, now - i64::from(backlog)).await?;
        let started = Instant::now();
        let rate = || per_second(backlog.into(), started.elapsed().as_secs_f64());
        self.until_reaches(
            "SELECT coalesce(min(due_ms), 9223372036854775807) FROM handstamp.timers",
            now + 1,
        )
        .await?;
        self.results.backlog_fired_per_second = rate();
        self.until_called(backlog).await?;
        self.results.backlog_handled_per_second = rate();
        self.verify_and_clear().await
    }

    /// Stops the worker, and checks that the waiting timers still wait.
    pub async fn finish(mut self) -> Result<TimerResults> {
        let (left, waiting) =
            (self.number("SELECT count(*) FROM handstamp.timers").await?, self.results.waiting);
        drop(self.stop);
        self.worker.await??;
        ensure!(left == i64::from(waiting), "{left} timers are waiting, not {waiting}");
        Ok(self.results)
    }

    async fn fill(&mut self, count: u32, after_ms: i64) -> Result<()> {
        sqlx::query(FILL).bind(i64::from(count)).bind(after_ms).execute(&mut self.connection).await?;
        Ok(())
    }

    async fn until_called(&mut self, calls: u32) -> Result<()> {
        self.until_reaches("SELECT count(*) FROM calls", calls.into()).await
    }

    /// Polls a number for as long as it grows.
    async fn until_reaches(&mut self, query: &'static str, target: i64) -> Result<()> {
        let (mut highest, mut progressed) = (0, Instant::now());
        while highest < target {
            ensure!(progressed.elapsed() < WAIT_TIMEOUT, "`{query}` stays at {highest}, below {target}");
            sleep(POLL_INTERVAL).await;
            let found = self.number(query).await?;
            if found > highest {
                (highest, progressed) = (found, Instant::now());
            }
        }
        Ok(())
    }

    async fn verify_and_clear(&mut self) -> Result<()> {
        let repeated = self.number("SELECT count(*) - count(DISTINCT number) FROM calls").await?;
        ensure!(repeated == 0, "{repeated} jobs or timers were applied again");
        sqlx::raw_sql("TRUNCATE calls").execute(&mut self.connection).await?;
        Ok(())
    }

    async fn now_ms(&mut self) -> Result<i64> {
        self.number("SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8").await
    }

    async fn number(&mut self, query: &'static str) -> Result<i64> {
        Ok(sqlx::query_scalar(query).fetch_one(&mut self.connection).await?)
    }
}
