//! Closes every copy of a job, in a transaction that the application may own.

use crate::db::{Session, Syntax, Value, expand};
use crate::waiting::job_copies::{COPIES_ON_SQLITE, JobKeys};
use handstamp_core::message::Message;
use handstamp_core::record::EVENT_ID;

/// Who closes a job's copies. None may do so during its external call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closer {
    /// It acts on the answer, so it leaves a job that may have taken effect or has a failure job.
    Application,
    Operator,
    /// The final failure of this row, which stays as it is.
    Failure(i64),
}

const CLOSE_ON_SQLITE: &str = "
    -- :owner, :event_key, :inbox_key, :id, :spared
    UPDATE handstamp.dead_letters SET closed_at = {now}, outcome = 'dropped', replay_at = NULL
    WHERE id IN (SELECT id FROM {job_rows :owner} WHERE closed_at IS NULL AND id <> :spared) RETURNING CAST(id AS TEXT)";
const WAKE_SUCCESSORS_ON_SQLITE: &str = "
    -- :owner, :event_key
    UPDATE handstamp.dead_letters SET replay_at = {now}
    WHERE id IN (SELECT (SELECT min(id) FROM handstamp.dead_letters {indexed dead_letters_order}
                         WHERE consumer = d.consumer AND order_key = d.order_key AND closed_at IS NULL)
                 FROM {job_rows :owner} AS d)
      AND replay_at <= {now} AND taken = 0";
const COPY_TIMERS_ON_SQLITE: &str = "
    -- :owner, :event_key, :inbox_key, :id, :id_header
    INSERT INTO handstamp.dead_letters
        (consumer, source, payload_digest, event_key, payload, headers, message_key, attempts, reason, error, closed_at, outcome)
    SELECT consumer, 'apply', randomblob(32), :event_key, payload, CAST(:id_header || headers AS BLOB), message_key, attempts,
           'stored', '', {now}, 'dropped'
    FROM {job_timers} RETURNING CAST(id AS TEXT)";
const DELETE_TIMERS_ON_SQLITE: &str = "
    -- :owner, :event_key, :inbox_key, :id
    DELETE FROM handstamp.timers WHERE id IN (SELECT id FROM {job_timers})";

/// Returns the rows that it has closed. A timer becomes a closed row, which records the cancellation.
///
/// PostgreSQL checks what `closer` may do once it has locked the copies. On SQLite, the caller does so under the write lock.
pub(crate) async fn close_job(
    session: &mut dyn Session,
    job: &JobKeys,
    closer: Closer,
) -> sqlx::Result<Vec<i64>> {
    let mut values = job.values().to_vec();
    values.push(Value::Integer(if let Closer::Failure(row) = closer { row } else { 0 }));
    let ids = match session.syntax() {
        Syntax::Postgres => {
            values.push(Value::Integer((closer != Closer::Application).into()));
            session.fetch("SELECT * FROM handstamp.close_job($1, $2, $3, $4, $5, $6 = 1)", &values).await?
        }
        Syntax::Sqlite => {
            let mut ids = session.fetch(expand!(CLOSE_ON_SQLITE, COPIES_ON_SQLITE), &values).await?;
            session.fetch(expand!(WAKE_SUCCESSORS_ON_SQLITE, COPIES_ON_SQLITE), &values[..2]).await?;
            let id_header = Message::builder().header(EVENT_ID, &job.id).build().headers();
            let values = [values[0], values[1], values[2], values[3], id_header.as_encoded().into()];
            ids.extend(session.fetch(expand!(COPY_TIMERS_ON_SQLITE, COPIES_ON_SQLITE), &values).await?);
            session.fetch(expand!(DELETE_TIMERS_ON_SQLITE, COPIES_ON_SQLITE), &values[..4]).await?;
            ids
        }
    };
    Ok(ids.iter().filter_map(|id| id.parse().ok()).collect())
}

/// Gives an order key's first job a new due time, so that a scan finds it soon.
pub(crate) async fn wake_head(
    session: &mut dyn Session,
    consumer: i64,
    order_key: &[u8],
) -> sqlx::Result<()> {
    const WAKE: &str = "
        UPDATE handstamp.dead_letters SET replay_at = {statement_time}
        WHERE id = (SELECT id FROM handstamp.dead_letters
                    WHERE id = (SELECT id FROM handstamp.dead_letters
                                WHERE consumer = $1 AND order_key BETWEEN $2 AND $2 AND closed_at IS NULL
                                ORDER BY order_key, id LIMIT 1)
                      AND (replay_at <= {now} AND taken = 0) IS TRUE {FOR UPDATE SKIP LOCKED})
        RETURNING ''";
    session.fetch(WAKE, &[Value::Integer(consumer), order_key.into()]).await.map(drop)
}

/// Deletes a job that has not begun, on SQLite, and lets its order key's next job run.
pub(crate) async fn withdraw_job(
    session: &mut dyn Session,
    row: i64,
    consumer: i64,
    order_key: &[u8],
) -> sqlx::Result<()> {
    session
        .fetch("DELETE FROM handstamp.dead_letters WHERE id = $1 RETURNING ''", &[Value::Integer(row)])
        .await?;
    wake_head(session, consumer, order_key).await
}

/// Keeps a deploy from releasing the parked jobs of a timer's name, on SQLite, because a new timer has taken their place.
pub(crate) async fn supersede_parked(
    session: &mut dyn Session,
    consumer: &str,
    name: &str,
) -> sqlx::Result<()> {
    const SUPERSEDE: &str = "
        UPDATE handstamp.dead_letters {indexed dead_letters_timer} SET failed_build = NULL
        WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1) AND timer_name = $2 AND closed_at IS NULL
        RETURNING ''";
    session.fetch(SUPERSEDE, &[consumer.into(), name.into()]).await.map(drop)
}
