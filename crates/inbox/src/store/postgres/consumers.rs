use sqlx::PgConnection;

use crate::store::schema::query;

pub(super) async fn lock_consumers(connection: &mut PgConnection) -> sqlx::Result<()> {
    query("LOCK TABLE handstamp.consumers IN SHARE ROW EXCLUSIVE MODE").execute(connection).await?;
    Ok(())
}
