//! Submits jobs to any consumer through `Outbox`.

use handstamp::{BoxError, Job, Outbox};
use sqlx::PgPool;

/// Submits `{}` under each id. Prints `accepted`, or `refused` and logs the error. Commits in both cases.
pub async fn submit(pool: &PgPool, consumer: &str, ids: &str, key: Option<&str>) -> Result<(), BoxError> {
    let jobs = ids.split_whitespace().map(|id| key.into_iter().fold(job(consumer, id), Job::key));
    let mut transaction = pool.begin().await?;
    match Outbox::without_relay().submit_all(&mut transaction, jobs.collect::<Vec<_>>()).await {
        Ok(_) => println!("accepted"),
        Err(error) => {
            eprintln!("{error}");
            println!("refused");
        }
    }
    Ok(transaction.commit().await?)
}

fn job(consumer: &str, id: &str) -> Job {
    Job::untyped(consumer, &serde_json::json!({})).id(id)
}
