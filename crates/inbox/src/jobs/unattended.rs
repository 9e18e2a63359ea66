//! Finds jobs that no worker runs, such as those of a forgotten or renamed handler.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use sqlx::Pool;

use crate::db::consumer::{HAS_WORKER, HEARTBEAT_TIMEOUT};
use crate::db::{Session, Syntax, Timed as _, Value, expand, hints, prepare_search, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, TransactionStore, begin_reading};
use crate::waiting::DIRECT_SOURCE;

/// How often a process checks a consumer for which it submits.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Explains how to get a consumer's jobs run.
#[must_use]
pub fn remedy(consumer: &str) -> String {
    format!("start a worker that adds the handler of `{consumer}` with `consume_enqueued`")
}

/// Warns if no worker runs a consumer that has just been given a job or a timer. The submitter may have no worker and no pool,
/// so this uses its transaction.
pub(crate) async fn check(session: &mut dyn Session, consumer: &str) -> sqlx::Result<()> {
    if hints::is_polled_here(consumer) || !is_check_due(consumer) {
        return Ok(());
    }
    let lacks_worker = match session.syntax() {
        Syntax::Postgres => "SELECT * FROM handstamp.lacks_worker($1, $2)",
        Syntax::Sqlite => expand!(
            "SELECT '' FROM handstamp.consumers c WHERE name = $1 AND NOT {has_worker c.id, $2}",
            &[HAS_WORKER]
        ),
    };
    if session.has_rows(lacks_worker, &[consumer.into(), Value::Integer(HEARTBEAT_TIMEOUT)]).await? {
        tracing::warn!(consumer, "submitted a job that no running worker handles; {}", remedy(consumer));
    }
    Ok(())
}

fn is_check_due(consumer: &str) -> bool {
    static CHECKED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
    let mut checked = CHECKED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_due = checked.get(consumer).is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
    if is_due {
        checked.insert(consumer.to_owned(), Instant::now());
    }
    is_due
}

/// Returns the consumers that have no running worker, and a job that has been due for [`HEARTBEAT_TIMEOUT`].
pub async fn consumers<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<String>, Failure> {
    let read = async {
        let mut transaction = begin_reading(pool).await?;
        prepare_search::<DB>(&mut transaction).await?;
        // CASE keeps the search from running for a consumer that has a worker.
        let names = sql(expand!(
            "SELECT name FROM handstamp.consumers c
             WHERE CASE WHEN NOT {has_worker c.id, $1}
                   THEN (SELECT {unix {now} - min(replay_at)} >= $1
                         FROM (SELECT replay_at, source FROM handstamp.dead_letters
                               WHERE consumer BETWEEN c.id AND c.id AND replay_at IS NOT NULL AND closed_at IS NULL
                               ORDER BY consumer, id LIMIT 1000) AS scheduled
                         WHERE source = $2) END
             ORDER BY name",
            &[HAS_WORKER]
        ))
        .bind(HEARTBEAT_TIMEOUT)
        .bind(DIRECT_SOURCE)
        .fetch_all(&mut *transaction)
        .await?;
        transaction.commit().await.map(|()| names)
    };
    read.timed_by(HOUSEKEEPING, "searching for jobs without a worker").await
}
