//! Waits for PostgreSQL's synchronous standby.
//!
//! A commit becomes visible once its wait ends, even if an operator or a restart ends it and no standby has the commit. So a step
//! that only reads must commit a write of its own before it confirms or sends anything: the standby then has all earlier WAL.

use std::time::Duration;

use sqlx::{Connection as _, Pool};
use tokio::time::sleep;

use super::link::InboxConnection;
use super::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::compact::spawn_boxed;
use crate::db::{Fragments, Syntax, Timed as _, sql, within};
use crate::failure::Failure;

/// Whether commits wait for a standby. A replica has the primary's setting, but writes nothing.
pub(crate) const STANDBY: Fragments =
    &[("has_standby", "(current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery())")];

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns once the standby has every row that is visible now. Taking a row lock writes WAL.
pub(crate) async fn wait<DB: TransactionStore>(
    connection: impl Into<InboxConnection<DB>>,
    home: &Connections<DB>,
    consumer: &str,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin_on(connection, home, HOUSEKEEPING).await?;
    let lock = sql("SELECT FROM handstamp.consumers WHERE name = $1 FOR KEY SHARE").bind(consumer);
    lock.execute(transaction.connection()).timed::<DB>("waiting for the synchronous standby").await?;
    transaction.commit().await
}

/// Returns `synchronous_standby_names` if a commit has been waiting for a standby for long. Such commits may fill the pool, so
/// this opens a connection of its own.
pub(super) async fn awaited<DB: TransactionStore>(pool: &Pool<DB>) -> Option<String> {
    let Syntax::Postgres = DB::SYNTAX else { return None };
    let probe = async {
        let mut connection = DB::Connection::connect_with(&pool.connect_options()).await?;
        let names = sql("
            SELECT current_setting('synchronous_standby_names') FROM pg_catalog.pg_stat_activity
            WHERE wait_event = 'SyncRep' AND query_start < now() - interval '20 seconds' LIMIT 1");
        let names = names.fetch_optional(&mut connection).await?;
        connection.close().await.map(|()| names)
    };
    within(PROBE_TIMEOUT, probe).await.ok()?
}

/// Keeps the pool's slot of an unanswered commit while commits wait for the standby. Closing the connection would not end its
/// backend, so each replacement would add one.
pub(super) fn keep_slot<DB: TransactionStore>(mut connection: InboxConnection<DB>, pool: Pool<DB>) {
    spawn_boxed(async move {
        let has_other_cause = async {
            sleep(PROBE_INTERVAL).await;
            while awaited(&pool).await.is_some() {
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = connection.ping() => {}
            () = has_other_cause => {}
            () = pool.close_event() => {}
        }
    });
}
