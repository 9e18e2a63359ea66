//! A conventional job queue: `SKIP LOCKED` and an inbox, on one connection.

use std::time::Duration;

use anyhow::Result;
use shipped::Work;
use sqlx::{Connection, PgPool};
use tokio::time::sleep;

use super::claims::Claims;
use super::message_source::Credit;
use super::table;

pub const BATCH: u16 = 500;
/// The same as handstamp's.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(pool: PgPool, work: Work, batch: u16) -> Result<()> {
    let mut connection = pool.acquire().await?.detach();
    loop {
        let mut transaction = connection.begin().await?;
        let mut credits = Vec::new();
        for (event, _, payload) in table::take(&mut transaction, batch).await? {
            credits.push(Credit { event, deposit: serde_json::from_str(&payload)?, ..Credit::default() });
        }
        if !credits.is_empty() {
            for credit in Claims::Plain.claim(&mut transaction, &credits).await? {
                work.on_call.notify();
                work.credit(&mut transaction, &credit.event, &credit.deposit).await?;
            }
        }
        transaction.commit().await?;
        if credits.len() < usize::from(batch) {
            sleep(POLL_INTERVAL).await;
        }
    }
}
