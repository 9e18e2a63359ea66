use sqlx::PgConnection;

use crate::db::schema::query;

pub(crate) async fn lock_consumers(connection: &mut PgConnection) -> sqlx::Result<()> {
    query("LOCK TABLE handstamp.consumers IN SHARE ROW EXCLUSIVE MODE").execute(connection).await?;
    Ok(())
}
