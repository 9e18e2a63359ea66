//! Reads the database server's [`ServerRun`].

use sqlx::Pool;

use super::TransactionStore;
use crate::db::{Syntax, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use handstamp_flow::queue::ServerRun;

const STEP: &str = "identifying the server";

/// The value of [`ServerRun::started_ms`] on PostgreSQL.
pub(crate) const STARTED_MS: &str = "(date_part('epoch', pg_postmaster_start_time()) * 1000)::int8";

pub(crate) async fn started_ms<DB: TransactionStore>(
    connection: &mut DB::Connection,
) -> Result<Option<i64>, Failure> {
    match DB::SYNTAX {
        Syntax::Sqlite => Ok(None),
        Syntax::Postgres => {
            let select = sql(expand!("SELECT {started_ms}", &[("started_ms", STARTED_MS)]));
            select.fetch_one(connection).timed::<DB>(STEP).await
        }
    }
}

/// Reads the current run. Its timeline stays unknown unless it is wanted and the server tells, which some hosts forbid.
pub async fn read<DB: TransactionStore>(pool: &Pool<DB>, wants_timeline: bool) -> Result<ServerRun, Failure> {
    let connection = &mut *acquire(pool).await?;
    let mut run = ServerRun { started_ms: started_ms::<DB>(connection).await?, ..ServerRun::default() };
    if wants_timeline && run.started_ms.is_some() {
        // After a clean shutdown, the last checkpoint has the current timeline, and there is nothing to replay.
        let select = sql("
            SELECT system_identifier || '/' || timeline_id, pg_last_wal_replay_lsn() IS NULL
            FROM pg_control_system(), pg_control_checkpoint()");
        if let Ok((timeline, is_clean)) = select.fetch_one(connection).timed::<DB>(STEP).await {
            (run.timeline, run.is_clean) = (Some(timeline), is_clean);
        }
    }
    Ok(run)
}
