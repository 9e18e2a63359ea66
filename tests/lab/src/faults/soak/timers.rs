//! An application that sets timers, and replaces or cancels some around their due time.
//!
//! Each transaction also updates `timer_ledger`, so one that fails or has an unknown outcome needs no retry.

use std::time::Duration;

use handstamp::{Job, Outbox, Timer, TimerName};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, PgPool};
use tokio::time::sleep;

use super::clients::Clients;
use crate::faults::worker::on_timer;

const SET_INTERVAL: Duration = Duration::from_millis(500);
const DELAY: Duration = Duration::from_secs(1);
/// When a timer is changed: from well before its due time until after a worker's next poll.
const CHANGE_AFTER_MS: [u64; 7] = [1_000, 500, 800, 980, 1_060, 1_150, 1_400];

const SET: &str = "INSERT INTO timer_ledger VALUES ($1, clock_timestamp() + $2, 'set')";
/// Before the due time, a cancellation must succeed, whatever it returned.
const CANCEL: &str =
    "UPDATE timer_ledger SET state = 'cancelled' WHERE number = $1 AND ($2 OR clock_timestamp() < due)";
/// After the due time, the application cannot know whether the old timer has fired.
const REPLACE: &str = "UPDATE timer_ledger
    SET state = CASE WHEN clock_timestamp() < due THEN 'replaced' ELSE 'raced' END WHERE number = $1";

pub fn start(database: PgConnectOptions) -> Clients<sqlx::Result<()>> {
    let pool = PgPoolOptions::new().max_connections(2).connect_lazy_with(database);
    Clients::start(SET_INTERVAL, move |turn| set_and_change(pool.clone(), turn))
}

async fn set_and_change(pool: PgPool, turn: usize) -> sqlx::Result<()> {
    let (number, name) = (i64::try_from(turn).expect("counts fit"), turn.to_string());
    let mut transaction = pool.begin().await?;
    set(&mut transaction, &name, number).await?;
    transaction.commit().await?;
    if !turn.is_multiple_of(2) {
        return Ok(());
    }
    sleep(Duration::from_millis(CHANGE_AFTER_MS[turn % CHANGE_AFTER_MS.len()])).await;
    let mut transaction = pool.begin().await?;
    if turn.is_multiple_of(4) {
        set(&mut transaction, &name, -number).await?;
        sqlx::query(REPLACE).bind(number).execute(&mut *transaction).await?;
    } else {
        let was_waiting =
            Outbox::without_relay().cancel_timer(&mut *transaction, TimerName::job::<on_timer>(name)).await?
                == handstamp::JobCancellation::Cancelled;
        sqlx::query(CANCEL).bind(number).bind(was_waiting).execute(&mut *transaction).await?;
    }
    transaction.commit().await
}

/// Writes the ledger first, so that its due time is never later than the timer's.
async fn set(transaction: &mut PgConnection, name: &str, number: i64) -> sqlx::Result<()> {
    sqlx::query(SET).bind(number).bind(DELAY).execute(&mut *transaction).await?;
    let timer = Timer::after(DELAY, Job::new::<on_timer>(&number)).name(name);
    Outbox::without_relay().schedule(transaction, timer).await.map(drop)
}
