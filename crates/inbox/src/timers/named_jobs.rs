//! Lets a timer's name reach the job that the timer has become.
//!
//! The caller changes the timer first. That waits for a transaction that is firing it, so these statements see its job.

use super::timing::Timing;
use crate::db::{Session, Syntax, Value, expand};
use crate::jobs::{JobState, JobStatus};
use crate::waiting::job_state::{IS_PERIOD, JOB_STATE};
use crate::waiting::transitions::{supersede_parked, withdraw_job};

/// The counterpart of PostgreSQL's routine `timer_jobs`.
const JOBS_ON_SQLITE: &str = "
    (SELECT * FROM handstamp.dead_letters {indexed dead_letters_timer}
     WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $2) AND timer_name = $1 AND closed_at IS NULL)";

/// Deletes the waiting jobs of a name, and returns their ids. Leaves one that is running or may have taken effect.
///
/// `new` is the timer that has just taken the name. With `if_absent`, this deletes that instead.
pub(super) async fn withdraw(
    session: &mut dyn Session,
    consumer: &str,
    name: &str,
    new: Option<&Timing>,
) -> sqlx::Result<Vec<String>> {
    let (if_absent, keeps_periods) =
        new.map_or((false, false), |timing| (timing.if_absent, timing.repeats()));
    let values = [
        name.into(),
        consumer.into(),
        Value::Integer(keeps_periods.into()),
        Value::Integer(if_absent.into()),
    ];
    if let Syntax::Postgres = session.syntax() {
        return session
            .fetch("SELECT * FROM handstamp.withdraw_timer_jobs($1, $2, $4 = 1, $3 = 1)", &values)
            .await;
    }
    if if_absent {
        supersede_parked(session, consumer, name).await?;
    }
    let select = expand!(
        "SELECT json_array(id, consumer, hex(order_key), hex(substr(headers, 13, 4100))) FROM {jobs}
         WHERE (replay_at IS NOT NULL OR failed_build IS NOT NULL) AND taken = 0 AND failure_job IS NULL AND NOT ($3 AND {is_period})",
        &[IS_PERIOD, ("jobs", JOBS_ON_SQLITE)]
    );
    let mut ids = Vec::new();
    for text in session.fetch(select, &values[..3]).await? {
        let (row, owner, order_key, header): (i64, i64, String, String) =
            serde_json::from_str(&text).map_err(undecodable)?;
        ids.extend(first_value(&hex::decode(header).map_err(undecodable)?));
        if if_absent {
            let delete = "DELETE FROM handstamp.timers WHERE name = $1 AND consumer = $2 RETURNING ''";
            session.fetch(delete, &[name.into(), Value::Integer(owner)]).await?;
        } else {
            withdraw_job(session, row, owner, &hex::decode(order_key).map_err(undecodable)?).await?;
        }
    }
    Ok(ids)
}

/// Reads an encoded header's value from its length on.
fn first_value(bytes: &[u8]) -> Option<String> {
    let (length, rest) = bytes.split_first_chunk()?;
    String::from_utf8(rest.get(..usize::try_from(u32::from_be_bytes(*length)).ok()?)?.to_vec()).ok()
}

/// Returns the status of a job with this name that is still unfinished. It prefers one that can still run.
pub(super) async fn unfinished(
    session: &mut dyn Session,
    consumer: &str,
    name: &str,
) -> sqlx::Result<Option<JobStatus>> {
    const SELECT: &str = "
        SELECT CAST({array}({row_state}, attempts + replays, nullif(coalesce(replay_error, error), ''),
                            (SELECT count(*) FROM handstamp.leases l
                             WHERE l.consumer = d.consumer AND l.event_key = d.event_key AND (open_calls > 0 OR confirmed)),
                            failure_job) AS TEXT)
        FROM {jobs} AS d ORDER BY replay_at IS NULL, id LIMIT 1";
    let select = match session.syntax() {
        Syntax::Postgres => {
            expand!(
                SELECT,
                JOB_STATE,
                &[("array", "json_build_array"), ("jobs", "handstamp.timer_jobs($1, $2)")]
            )
        }
        Syntax::Sqlite => expand!(SELECT, JOB_STATE, &[("array", "json_array"), ("jobs", JOBS_ON_SQLITE)]),
    };
    let Some(text) = session.fetch(select, &[name.into(), consumer.into()]).await?.pop() else {
        return Ok(None);
    };
    let (state, attempts, last_error, calls, failure_job): (String, _, _, u32, _) =
        serde_json::from_str(&text).map_err(undecodable)?;
    Ok(Some(JobStatus {
        state: JobState::decode(&state)?,
        attempts,
        last_error,
        may_have_acted: calls > 0,
        failure_job,
    }))
}

fn undecodable(error: impl std::error::Error + Send + Sync + 'static) -> sqlx::Error {
    sqlx::Error::Decode(error.into())
}
