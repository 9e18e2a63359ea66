//! River for Rust's side of `lab jobs`. The lab's README describes the commands.

use std::time::Duration;

use riverqueue::migrate::PostgresMigrator;
use riverqueue::sqlx::postgres::PgPoolOptions;
use riverqueue::sqlx::{self, Connection as _, PgPool};
use riverqueue::{BoxError, Client, Job, JobArgs, QueueConfig, WorkContext, WorkOutcome, Workers};
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::LevelFilter;

const CREDIT: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
const RECORD: &str = "INSERT INTO ledger (event_id, account_id, amount) VALUES ($1, $2, $3)";

/// The default of 100 ms limits throughput and delays notifications.
const FETCH_COOLDOWN: Duration = Duration::from_millis(2);

#[derive(Clone, Debug, Deserialize, JobArgs, Serialize)]
#[river(kind = "credit")]
struct Credit {
    n: i64,
    account_id: i64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    call: bool,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_writer(std::io::stderr).init();
    // A busy handstamp worker keeps its connections, so River should not pay for a ping before each job either.
    let options = PgPoolOptions::new().max_connections(20).test_before_acquire(false);
    let pool = options.acquire_slow_threshold(Duration::MAX).connect(&std::env::var("DATABASE_URL")?).await?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["submit", kind @ ("credit" | "call")] => submit(pool, kind == "call").await,
        ["work", workers, poll_ms, completion @ ("tx" | "after")] => {
            let interval = Duration::from_millis(poll_ms.parse()?);
            let queue = QueueConfig::new(workers.parse()?).with_fetch_poll_interval(interval);
            work(pool, queue, completion == "tx").await
        }
        _ => Err("expected `submit credit|call` or `work WORKERS POLL_MS tx|after`".into()),
    }
}

async fn work(pool: PgPool, queue: QueueConfig, is_atomic: bool) -> Result<(), BoxError> {
    let builder = Client::builder(pool.clone()).fetch_cooldown(FETCH_COOLDOWN).queue("default", queue);
    let mut workers = Workers::new();
    workers.add_fn(move |context, job: Job<Credit>| credit(pool.clone(), context, job.args, is_atomic))?;
    Ok(builder.workers(workers).build()?.start()?.wait().await?)
}

async fn credit(
    pool: PgPool,
    context: WorkContext,
    job: Credit,
    is_atomic: bool,
) -> Result<WorkOutcome, BoxError> {
    if job.call {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut transaction = pool.begin().await?;
    sqlx::query(CREDIT).bind(1_i64).bind(job.account_id).execute(&mut *transaction).await?;
    let record = sqlx::query(RECORD).bind(job.n.to_string()).bind(job.account_id).bind(1_i64);
    record.execute(&mut *transaction).await?;
    if is_atomic {
        context.job_complete_tx(&mut transaction).await?;
    }
    transaction.commit().await?;
    Ok(WorkOutcome::Complete)
}

async fn submit(pool: PgPool, call: bool) -> Result<(), BoxError> {
    PostgresMigrator::new(pool.clone()).migrate_up().await?;
    let mut connection = pool.acquire().await?;
    let client = Client::builder(pool).fetch_cooldown(FETCH_COOLDOWN).build()?;
    let job = |n: i64| Credit { n, account_id: (n * n * 7_919 + n) % 1_000_003 % 1_000 + 1, call };
    println!("ready");
    for line in std::io::stdin().lines() {
        let numbers: Vec<i64> = line?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        let [first, count, each, mark] = numbers[..] else { return Err("expected four numbers".into()) };
        for start in (first..first + count).step_by(each.try_into()?) {
            let mut transaction = connection.begin().await?;
            let jobs = (start..(start + each).min(first + count)).map(job);
            client.insert_many(jobs).tx(&mut transaction).await?;
            if mark == 1 {
                let insert = sqlx::query("INSERT INTO sent (event_id) VALUES ($1)").bind(start.to_string());
                insert.execute(&mut *transaction).await?;
            }
            transaction.commit().await?;
        }
        println!("done");
    }
    Ok(())
}
