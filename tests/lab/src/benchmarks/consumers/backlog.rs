//! A backlog of jobs that one transaction enqueues, timed from the first call to the last commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use handstamp::Outbox;
use shipped::{OnCall, Work};
use sqlx::PgPool;
use tokio::time::sleep;

use super::Task;
use super::loops::{jobs, table};
use crate::benchmarks::feed::{ACCOUNTS, deposit};

const HANDWRITTEN_BATCH: u16 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub async fn run(task: Task, is_handwritten: bool) -> Result<()> {
    let Task { pool, work, reporter, .. } = task;
    let messages = reporter.until().context("a backlog needs --until")?;
    let (reporter, calls) = (Arc::new(reporter), Arc::new(AtomicU64::new(0)));
    let (clock, counter) = (Arc::clone(&reporter), Arc::clone(&calls));
    let on_call = OnCall::new(move || {
        clock.begin();
        counter.fetch_add(1, Ordering::Relaxed);
    });
    let work = Work { on_call, ..work };
    sqlx::raw_sql(table::CREATE).execute(&pool).await?;
    let consume = async {
        let pool = pool.clone();
        if is_handwritten {
            // Like handstamp's handlers, it runs on the runtime's worker threads.
            tokio::spawn(jobs::run(pool, work, HANDWRITTEN_BATCH)).await??;
        } else {
            Box::pin(shipped::run_jobs(pool, work)).await?;
        }
        anyhow::Ok(())
    };
    let measure = async {
        Box::pin(enqueue(&pool, messages, is_handwritten)).await?;
        // Counting rows costs CPU time, so it starts only after the last call.
        while calls.load(Ordering::Relaxed) < messages
            || count(&pool, "SELECT count(*) FROM effects").await? < messages
        {
            sleep(POLL_INTERVAL).await;
        }
        for number in 0..messages.cast_signed() {
            reporter.finish(0, number);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(consume, measure).map(drop)
}

async fn enqueue(pool: &PgPool, messages: u64, is_handwritten: bool) -> Result<()> {
    let registered = "SELECT count(*) FROM handstamp.consumers WHERE name = 'wallet-credits'";
    while !is_handwritten && count(pool, registered).await? == 0 {
        sleep(POLL_INTERVAL).await;
    }
    let (outbox, mut transaction) = (Outbox::without_relay(), pool.begin().await?);
    for number in 0..messages {
        let deposit = deposit(number, ACCOUNTS)?;
        if is_handwritten {
            table::insert(&mut transaction, &deposit).await?;
        } else {
            outbox.submit(&mut transaction, handstamp::Job::untyped("wallet-credits", &deposit)).await?;
        }
    }
    Ok(transaction.commit().await?)
}

async fn count(pool: &PgPool, query: &'static str) -> Result<u64> {
    Ok(sqlx::query_scalar::<_, i64>(query).fetch_one(pool).await?.unsigned_abs())
}
