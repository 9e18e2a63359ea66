use sqlx::PgConnection;

use crate::store::consumers::ConsumerId;
use crate::store::replays::STOPPED;
use crate::store::schema::{query, query_scalar};

pub(super) async fn schedule_replays(
    connection: &mut PgConnection,
    schedule: &[(i64, i32)],
) -> sqlx::Result<()> {
    let (ids, delays): (Vec<_>, Vec<_>) = schedule.iter().copied().unzip();
    query(
        "UPDATE handstamp.dead_letters d
         SET replay_at = now() + make_interval(secs => due.delay), replay_error = NULL, taken = 0
         FROM (SELECT id, delay FROM unnest($1::int8[], $2::int4[]) AS asked (id, delay)
               JOIN handstamp.dead_letters letter USING (id)
               WHERE closed_at IS NULL ORDER BY id FOR UPDATE OF letter) AS due
         WHERE d.id = due.id",
    )
    .bind(ids)
    .bind(delays)
    .execute(connection)
    .await
    .map(drop)
}

pub(super) async fn resume_retries(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    window_seconds: i32,
) -> sqlx::Result<i64> {
    let count = query_scalar(
        "WITH unscheduled AS (
             SELECT id, retrying_since > now() - make_interval(secs => $2::int4)
                        AND replay_error IS DISTINCT FROM $3 AS is_dropped
             FROM handstamp.dead_letters
             WHERE consumer = $1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'failed'
               ORDER BY parked_at -- Selects the index.
         ), resumed AS (
             UPDATE handstamp.dead_letters SET replay_at = now()
             WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters
                                   WHERE id = ANY (ARRAY(SELECT id FROM unscheduled WHERE is_dropped))
                                     AND closed_at IS NULL AND replay_at IS NULL AND retrying_since IS NOT NULL
                                   FOR UPDATE SKIP LOCKED))
         )
         SELECT count(*) FROM unscheduled WHERE is_dropped IS NOT TRUE",
    );
    count.bind(consumer.0).bind(window_seconds).bind(STOPPED).fetch_one(connection).await
}
