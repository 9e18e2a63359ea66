use handstamp::BoxError;
use sqlx::PgConnection;

/// Another service that handlers call. A row in the database switches it off for all workers at once.
pub struct Dependency;

impl Dependency {
    /// The switch, and a count of refused calls that survives the caller's rollback.
    pub const TABLES: &str = "CREATE TABLE dependency AS SELECT true AS is_up; CREATE SEQUENCE refused_calls";

    /// Fails during an outage, with an error that does not come from the database.
    pub async fn call(connection: &mut PgConnection) -> Result<(), BoxError> {
        let refusal: Option<i64> =
            sqlx::query_scalar("SELECT nextval('refused_calls') FROM dependency WHERE NOT is_up")
                .fetch_optional(connection)
                .await?;
        refusal.map_or(Ok(()), |_| Err("the dependency is unavailable".into()))
    }

    /// Reads the switch without counting a refused call.
    pub async fn is_up(connection: &mut PgConnection) -> sqlx::Result<bool> {
        sqlx::query_scalar("SELECT is_up FROM dependency").fetch_one(connection).await
    }

    /// Starts or ends an outage.
    pub async fn set_up(connection: &mut PgConnection, is_up: bool) -> sqlx::Result<()> {
        sqlx::query("UPDATE dependency SET is_up = $1").bind(is_up).execute(connection).await.map(drop)
    }

    /// Returns whether any call was refused.
    pub async fn has_refused(connection: &mut PgConnection) -> sqlx::Result<bool> {
        sqlx::query_scalar("SELECT is_called FROM refused_calls").fetch_one(connection).await
    }
}
