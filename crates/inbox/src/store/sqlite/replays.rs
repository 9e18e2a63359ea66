use sqlx::SqliteConnection;

use crate::store::consumers::ConsumerId;
use crate::store::replays::STOPPED;

pub(super) async fn schedule_replays(
    connection: &mut SqliteConnection,
    schedule: &[(i64, i32)],
) -> sqlx::Result<()> {
    sqlx::query(
        "UPDATE handstamp_dead_letters AS d
         SET replay_at = unixepoch() + (due.value ->> 1), replay_error = NULL, taken = 0
         FROM json_each(?1) AS due WHERE d.id = due.value ->> 0 AND d.closed_at IS NULL",
    )
    .bind(serde_json::json!(schedule).to_string())
    .execute(connection)
    .await
    .map(drop)
}

pub(super) async fn resume_retries(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    window_seconds: i32,
) -> sqlx::Result<i64> {
    let unscheduled = sqlx::query_as(
        "SELECT json_group_array(id) FILTER (WHERE is_dropped), count(*) FILTER (WHERE is_dropped IS NOT TRUE)
         FROM (SELECT id, retrying_since > unixepoch() - ?2 AND replay_error IS NOT ?3 AS is_dropped
               FROM handstamp_dead_letters
               WHERE consumer = ?1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'failed'
                 AND reason <> 'stored' AND event_key IS NOT NULL)",
    );
    let (dropped, count): (String, i64) =
        unscheduled.bind(consumer.0).bind(window_seconds).bind(STOPPED).fetch_one(&mut *connection).await?;
    // An UPDATE would wait for the write lock even if it matched nothing.
    if dropped != "[]" {
        let resume = sqlx::query(
            "UPDATE handstamp_dead_letters SET replay_at = unixepoch()
             WHERE id IN (SELECT value FROM json_each(?1))
               AND closed_at IS NULL AND replay_at IS NULL AND retrying_since IS NOT NULL",
        );
        resume.bind(dropped).execute(connection).await?;
    }
    Ok(count)
}
