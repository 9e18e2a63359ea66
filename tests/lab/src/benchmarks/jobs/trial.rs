//! Measures one job queue on a fresh database.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use futures_util::future::try_join_all;
use handstamp_tests::{ChildProcess, TestDatabase, eventually};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::sleep;

use super::program::Kind;
use crate::benchmarks::launch;

const TABLES: &str = "
    CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL DEFAULT 0);
    INSERT INTO accounts SELECT generate_series(1, 1000);
    CREATE TABLE ledger (event_id text, account_id int8, amount int8, at timestamptz DEFAULT clock_timestamp());
    CREATE TABLE sent (event_id text, at timestamptz DEFAULT clock_timestamp())";
/// Makes each flush of the write-ahead log take 10 ms, as a distant standby would. It has no effect with `fsync = off`.
const SLOW_COMMITS: &str = "
    DO $$ BEGIN
        EXECUTE format('ALTER DATABASE %I SET commit_delay = 10000', current_database());
        EXECUTE format('ALTER DATABASE %I SET commit_siblings = 0', current_database());
    END $$";
const AUDIT: &str =
    "SELECT count(*), count(DISTINCT event_id), (SELECT sum(balance)::int8 FROM accounts) FROM ledger";
/// Leaves out the first and the last tenth, in which a worker starts and runs dry.
const RATE: &str = "
    SELECT (0.8 * count(*) / extract(epoch FROM percentile_disc(0.9) WITHIN GROUP (ORDER BY at)
                                              - percentile_disc(0.1) WITHIN GROUP (ORDER BY at)))::float8 FROM ledger";
const DELAY: &str = "
    SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY extract(epoch FROM l.at - s.at) * 1000)::float8
    FROM ledger l JOIN sent s USING (event_id)";
const MAX_STALL: Duration = Duration::from_mins(1);
const SUBMITTERS: i64 = 8;
const TURNS: u32 = 10;

/// A job queue's program.
#[derive(Clone, Debug)]
pub struct JobQueue {
    pub name: &'static str,
    pub program: PathBuf,
    pub prefix: Vec<String>,
    /// The arguments of `work` for each kind.
    pub work: [&'static str; 2],
}

impl JobQueue {
    pub fn handstamp(work: [&'static str; 2]) -> Result<Self> {
        Ok(Self {
            name: "handstamp",
            program: launch::program()?,
            prefix: vec!["job-program".to_owned()],
            work,
        })
    }
}

pub struct Cancellation {
    pub jobs: i64,
    pub seconds: f64,
    pub peak_mb: f64,
}

pub struct Backlog {
    /// From the worker's start until all jobs have applied.
    pub run_seconds: f64,
    pub submitted_per_second: f64,
    pub applied_per_second: f64,
    pub peak_mb: f64,
}

pub struct Trial<'a> {
    queue: &'a JobQueue,
    kind: Kind,
    database: TestDatabase,
}

impl<'a> Trial<'a> {
    pub async fn new(queue: &'a JobQueue, kind: Kind) -> Result<Self> {
        let database = TestDatabase::new().await;
        sqlx::raw_sql(TABLES).execute(database.pool()).await?;
        sqlx::raw_sql("CHECKPOINT").execute(database.pool()).await?;
        Ok(Self { queue, kind, database })
    }

    /// Submits jobs, 1,000 to a transaction, and then starts a worker.
    pub async fn backlog(self, jobs: u32) -> Result<Backlog> {
        let took = self.submitter().await?.submit([0, jobs.into(), 1_000, 0]).await?;
        let (started, worker) = (Instant::now(), self.worker());
        self.until_applied(jobs.into(), &worker).await?;
        Ok(Backlog {
            run_seconds: started.elapsed().as_secs_f64(),
            submitted_per_second: f64::from(jobs) / took.as_secs_f64(),
            applied_per_second: sqlx::query_scalar(RATE).fetch_one(self.database.pool()).await?,
            peak_mb: worker.peak_mb()?,
        })
    }

    /// Cancels a backlog once a worker has begun it, and checks that exactly the other jobs apply.
    pub async fn cancel(self, jobs: u32) -> Result<Cancellation> {
        self.submitter().await?.submit([0, jobs.into(), 1_000, 0]).await?;
        let pool = self.database.pool();
        let ids: Vec<i64> =
            sqlx::query_scalar("SELECT id FROM handstamp.dead_letters ORDER BY id").fetch_all(pool).await?;
        let worker = self.worker();
        eventually(MAX_STALL, async || {
            let first = sqlx::query("SELECT 1 FROM ledger LIMIT 1").fetch_optional(pool).await?;
            first.map(drop).with_context(|| worker.describe_output())
        })
        .await;
        let started = Instant::now();
        let cancelled = i64::try_from(handstamp_inbox::jobs::cancel(pool, ids).await?.ids.len())?;
        let seconds = started.elapsed().as_secs_f64();
        self.until_applied(i64::from(jobs) - cancelled, &worker).await?;
        Ok(Cancellation { jobs: cancelled, seconds, peak_mb: worker.peak_mb()? })
    }

    /// Returns the median time in milliseconds from a submitter's last statement to a job's writes.
    pub async fn delay(self, samples: u32) -> Result<f64> {
        let (mut submitter, worker) = (self.submitter().await?, self.worker());
        submitter.submit([0, 10, 1, 0]).await?;
        self.until_applied(10, &worker).await?;
        for number in 10..10 + i64::from(samples) {
            // An irregular gap meets every phase of a poll.
            sleep(Duration::from_millis(60 + (number * 37 % 90).unsigned_abs())).await;
            submitter.submit([number, 1, 1, 1]).await?;
        }
        self.until_applied(10 + i64::from(samples), &worker).await?;
        Ok(sqlx::query_scalar(DELAY).fetch_one(self.database.pool()).await?)
    }

    /// Returns the rate of several processes that submit one job in each transaction, against the same without notifications.
    pub async fn notifying_ratio(queue: &'a JobQueue, each: u32, has_slow_commits: bool) -> Result<f64> {
        let trials = [Self::new(queue, Kind::Both).await?, Self::new(queue, Kind::Both).await?];
        let mut sides = [(Vec::new(), Duration::ZERO), (Vec::new(), Duration::ZERO)];
        for ((trial, (submitters, _)), arguments) in
            trials.iter().zip(&mut sides).zip(["submit both", "submit both --silent"])
        {
            if has_slow_commits {
                sqlx::raw_sql(SLOW_COMMITS).execute(trial.database.pool()).await?;
            }
            for _ in 0..SUBMITTERS {
                submitters.push(trial.start_submitter(arguments).await?);
            }
        }
        // Short turns expose both sides to the same noise.
        let command = [0, i64::from(each / TURNS), 1, 0];
        for _ in 0..TURNS {
            for (submitters, took) in &mut sides {
                let started = Instant::now();
                try_join_all(submitters.iter_mut().map(|submitter| submitter.submit(command))).await?;
                *took += started.elapsed();
            }
        }
        Ok(sides[1].1.div_duration_f64(sides[0].1))
    }

    fn command(&self, arguments: &str) -> Command {
        // The other drivers reject sqlx's parameters.
        let url = self.database.url().split('?').next().unwrap_or_default().to_owned();
        let mut command = Command::new(&self.queue.program);
        command.args(&self.queue.prefix).args(arguments.split(' ')).env("DATABASE_URL", url);
        command.kill_on_drop(true);
        command
    }

    fn worker(&self) -> ChildProcess {
        ChildProcess::spawn(
            self.command(&format!("work {}", self.queue.work[usize::from(self.kind == Kind::Call)])),
        )
    }

    async fn submitter(&self) -> Result<Submitter> {
        let kind = self.kind.to_possible_value().context("a kind has no name")?;
        self.start_submitter(&format!("submit {}", kind.get_name())).await
    }

    async fn start_submitter(&self, arguments: &str) -> Result<Submitter> {
        let mut command = self.command(arguments);
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process =
            process.with_context(|| format!("failed to start {}", self.queue.program.display()))?;
        let (input, output) = process.stdin.take().zip(process.stdout.take()).context("no pipes")?;
        let mut submitter = Submitter { input, output: BufReader::new(output).lines(), _process: process };
        submitter.expect("ready").await.map(|()| submitter)
    }

    async fn until_applied(&self, jobs: i64, worker: &ChildProcess) -> Result<()> {
        let (pool, mut applied, mut progressed) = (self.database.pool(), 0, Instant::now());
        while applied < jobs {
            sleep(Duration::from_millis(250)).await;
            let now = sqlx::query_scalar("SELECT sum(balance)::int8 FROM accounts").fetch_one(pool).await?;
            if now > applied {
                (applied, progressed) = (now, Instant::now());
            }
            ensure!(
                progressed.elapsed() < MAX_STALL,
                "{} stalled: {}",
                self.queue.name,
                worker.describe_output()
            );
        }
        let counts: (i64, i64, i64) = sqlx::query_as(AUDIT).fetch_one(pool).await?;
        ensure!(
            counts == (jobs, jobs, jobs),
            "{}: {jobs} jobs left rows, ids and balances {counts:?}",
            self.queue.name
        );
        Ok(())
    }
}

struct Submitter {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Submitter {
    async fn submit(&mut self, [first, count, each, mark]: [i64; 4]) -> Result<Duration> {
        let started = Instant::now();
        self.input.write_all(format!("{first} {count} {each} {mark}\n").as_bytes()).await?;
        self.expect("done").await.map(|()| started.elapsed())
    }

    async fn expect(&mut self, word: &str) -> Result<()> {
        let line = self.output.next_line().await?;
        ensure!(line.as_deref() == Some(word), "expected `{word}` from a submitter, not {line:?}");
        Ok(())
    }
}
