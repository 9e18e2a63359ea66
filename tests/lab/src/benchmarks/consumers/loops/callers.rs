//! Concurrent callers that each apply one message at a time, as request handlers do.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use handstamp::Message;
use uuid::Uuid;

use super::super::Task;
use super::claims::Claims;
use super::message_source::Credit;
use crate::benchmarks::feed::{ACCOUNTS, deposit};

/// Divides the number of accounts, so that callers share no rows.
const CALLERS: u8 = 4;

pub async fn run(task: Task, is_handwritten: bool) -> Result<()> {
    let task = Arc::new(task);
    task.reporter.begin();
    let callers = (0..CALLERS).map(|caller| tokio::spawn(call(Arc::clone(&task), caller, is_handwritten)));
    for ended in try_join_all(callers).await? {
        ended?;
    }
    std::future::pending().await
}

async fn call(task: Arc<Task>, caller: u8, is_handwritten: bool) -> Result<()> {
    let messages = task.reporter.until().context("callers need --until")?;
    for number in (u64::from(caller)..messages).step_by(usize::from(CALLERS)) {
        let (event, payload) = (Uuid::new_v4().to_string(), serde_json::to_vec(&deposit(number, ACCOUNTS)?)?);
        if is_handwritten {
            let credits = [Credit { event, deposit: serde_json::from_slice(&payload)?, ..Credit::default() }];
            let mut transaction = task.pool.begin().await?;
            for credit in Claims::Plain.claim(&mut transaction, &credits).await? {
                task.work.credit(&mut transaction, &credit.event, &credit.deposit).await?;
            }
            transaction.commit().await?;
        } else {
            let message = Message::builder().header("event_id", event).payload(payload).build();
            shipped::apply(&task.pool, &task.work, &message).await?;
        }
        task.reporter.finish(0, number.cast_signed());
    }
    Ok(())
}
