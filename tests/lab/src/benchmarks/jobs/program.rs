//! handstamp's side of the comparison. Each other queue has a program with the same commands.
//!
//! `submit KIND` prints `ready`. For each input line `FIRST COUNT PER_TRANSACTION MARK`, it submits those jobs and prints
//! `done`. With `MARK` 1, each transaction also writes its first job's number to `sent`. `work` runs jobs on a pool of 20.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use handstamp::{BoxError, Effects, Job, Json, Outbox, Worker, idempotent};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, PgConnection, PgPool};

const CREDIT: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
const RECORD: &str = "INSERT INTO ledger (event_id, account_id, amount) VALUES ($1, $2, $3)";

#[derive(Debug, Args)]
pub struct Arguments {
    action: Action,
    kind: Kind,
    /// Submits without waking the workers.
    #[arg(long)]
    silent: bool,
    /// Gives each job its account as its job key.
    #[arg(long)]
    keyed: bool,
    /// Chooses each job's id.
    #[arg(long)]
    chosen_ids: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    Submit,
    Work,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Two statements.
    Credit,
    /// The same with `workers`.
    ConcurrentCredit,
    /// The same with `batch`.
    BatchedCredit,
    /// The two statements, after an external call of 100 ms.
    Call,
    /// Such calls with `batch`.
    BatchedCall,
    /// Such calls with `batch`, one job key and `order = none`.
    Campaign,
    /// `Credit` and `Call` in turn.
    Both,
}

#[derive(Deserialize, Serialize)]
struct Credit {
    n: i64,
    account_id: i64,
}

#[idempotent(consumer = "credits", key = header("event_id"))]
async fn credit(Json(job): Json<Credit>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(CREDIT).bind(1_i64).bind(job.account_id).execute(&mut *conn).await?;
    sqlx::query(RECORD).bind(job.n.to_string()).bind(job.account_id).bind(1_i64).execute(conn).await.map(drop)
}

// Handlers may use all but two of the pool's connections.
#[idempotent(consumer = "credits", key = header("event_id"), workers = 18)]
async fn concurrent_credit(job: Json<Credit>, conn: &mut PgConnection) -> sqlx::Result<()> {
    credit(job, conn).await
}

#[idempotent(consumer = "credits", key = header("event_id"), batch = 500)]
async fn batched_credit(job: Json<Credit>, conn: &mut PgConnection) -> sqlx::Result<()> {
    credit(job, conn).await
}

#[idempotent(consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, workers = 500)]
async fn call(Json(job): Json<Credit>, fx: &mut Effects) -> Result<(), BoxError> {
    call_and_credit(job, fx).await;
    Ok(())
}

#[idempotent(
    consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, workers = 500,
    batch = 500
)]
async fn batched_call(job: Json<Credit>, fx: &mut Effects) -> Result<(), BoxError> {
    call(job, fx).await
}

#[idempotent(
    consumer = "campaign", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, workers = 500,
    batch = 500, order = none
)]
async fn campaign(Json(job): Json<Credit>, fx: &mut Effects) -> Result<(), BoxError> {
    call_and_credit(job, fx).await;
    Ok(())
}

async fn call_and_credit(job: Credit, fx: &mut Effects) {
    tokio::time::sleep(Duration::from_millis(100)).await;
    fx.execute(CREDIT, (1_i64, job.account_id));
    fx.execute(RECORD, (job.n.to_string(), job.account_id, 1_i64));
}

pub async fn run(arguments @ &Arguments { action, kind, .. }: &Arguments) -> Result<()> {
    let pool = PgPoolOptions::new().max_connections(20).connect(&std::env::var("DATABASE_URL")?).await?;
    match (action, kind) {
        (Action::Submit, _) => submit(&pool, arguments).await,
        (Action::Work, Kind::Credit) => Ok(Worker::builder(pool).consume_enqueued::<credit>().run().await?),
        (Action::Work, Kind::ConcurrentCredit) => {
            Ok(Worker::builder(pool).consume_enqueued::<concurrent_credit>().run().await?)
        }
        (Action::Work, Kind::BatchedCredit) => {
            Ok(Worker::builder(pool).consume_enqueued::<batched_credit>().run().await?)
        }
        (Action::Work, Kind::Call) => Ok(Worker::builder(pool).consume_enqueued::<call>().run().await?),
        (Action::Work, Kind::BatchedCall) => {
            Ok(Worker::builder(pool).consume_enqueued::<batched_call>().run().await?)
        }
        (Action::Work, Kind::Campaign) => {
            Ok(Worker::builder(pool).consume_enqueued::<campaign>().run().await?)
        }
        (Action::Work, Kind::Both) => bail!("a worker runs one kind"),
    }
}

async fn submit(pool: &PgPool, &Arguments { kind, silent, keyed, chosen_ids, .. }: &Arguments) -> Result<()> {
    handstamp::migrate(pool).await?;
    handstamp::testing::register::<credit>(pool).await?;
    handstamp::testing::register::<call>(pool).await?;
    handstamp::testing::register::<campaign>(pool).await?;
    let job = |n: i64| {
        let payload = Credit { n, account_id: (n * n * 7_919 + n) % 1_000_003 % 1_000 + 1 };
        if kind == Kind::Campaign {
            Job::new::<campaign>(&payload).key("campaign")
        } else if kind == Kind::Call || (kind == Kind::Both && n % 2 == 0) {
            Job::new::<call>(&payload)
        } else {
            let job = Job::new::<credit>(&payload);
            let job = if keyed { job.key(payload.account_id.to_string()) } else { job };
            if chosen_ids { job.id(format!("credit-{n}")) } else { job }
        }
    };
    let outbox = if silent { Outbox::without_relay() } else { Outbox::without_relay().wake_workers(pool) };
    let mut connection = pool.acquire().await?;
    println!("ready");
    loop {
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line)? == 0 {
            return Ok(());
        }
        let numbers: Vec<i64> = line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        let [first, count, each, mark] = numbers[..] else { bail!("expected four numbers: {line}") };
        for start in (first..first + count).step_by(each.try_into()?) {
            let mut transaction = connection.begin().await?;
            let jobs = (start..(start + each).min(first + count)).map(job);
            outbox.submit_all(&mut transaction, jobs).await?;
            if mark == 1 {
                let insert = sqlx::query("INSERT INTO sent (event_id) VALUES ($1)").bind(start.to_string());
                insert.execute(&mut *transaction).await?;
            }
            transaction.commit().await?;
        }
        println!("done");
    }
}
