use sqlx::{Connection as _, PgConnection};

use crate::db::ConsumerId;
use crate::db::citus::is_citus;
use crate::db::schema::{query, query_as};

pub(crate) async fn is_committed(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    key: &[u8],
) -> sqlx::Result<bool> {
    let (is_visible, is_citus): (bool, bool) = query_as(concat!(
        "SELECT count(*) > 0, ",
        is_citus!(),
        " FROM (SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2
                UNION ALL
                SELECT at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2) AS claims"
    ))
    .bind(consumer.0)
    .bind(key)
    .fetch_one(&mut *connection)
    .await?;
    if is_visible || !is_citus {
        return Ok(is_visible);
    }
    // A Citus node commits after the coordinator, much later if it crashes. Only an insert waits for that.
    let mut savepoint = connection.begin().await?;
    let insert =
        query("INSERT INTO handstamp.inbox (at, consumer, key) VALUES (0, $1, $2) ON CONFLICT DO NOTHING");
    let inserted = insert.bind(consumer.0).bind(key).execute(&mut *savepoint).await?;
    savepoint.rollback().await?;
    Ok(inserted.rows_affected() == 0)
}
