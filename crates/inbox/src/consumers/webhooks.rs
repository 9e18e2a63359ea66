//! Reads what decides whether a webhook's event runs at once.

use crate::db::consumer::{HAS_WORKER, HEARTBEAT_TIMEOUT};
use crate::db::{Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::{Connections, TransactionStore};

/// What the database knows before an event runs.
#[derive(Default)]
pub(crate) struct Standing {
    pub(crate) is_paused: bool,
    /// Whether a worker runs the consumer's stored messages. Only known during a pause.
    pub(crate) has_worker: bool,
    /// The row in which an earlier delivery was kept.
    pub(crate) kept: Option<i64>,
}

/// Returns `None` if the consumer is not registered. `digest` is that of the event's row, if it can have one.
pub(crate) async fn standing<DB: TransactionStore>(
    connections: &Connections<DB>,
    consumer: &str,
    digest: Option<[u8; 32]>,
) -> Result<Option<Standing>, Failure> {
    const SELECT: &str = "
        SELECT paused IS NOT NULL, paused IS NOT NULL AND {has_worker c.id, $3}, {kept}
        FROM handstamp.consumers c WHERE name = $1";
    const KEPT_ON_SQLITE: &str = r#"
        (SELECT id FROM handstamp.dead_letters
         WHERE consumer = c.id AND source = 'apply' AND payload_digest = $2 AND "offset" IS NULL AND closed_at IS NULL
           AND reason <> 'transaction_ended_by_handler')"#;
    let mut connection = connections.acquire().await?;
    let found: Result<Option<(bool, bool, Option<i64>)>, _> =
        sql(expand!(SELECT, &[HAS_WORKER, ("kept", "handstamp.find_kept(c.id, $2)")]))
            .sqlite(expand!(SELECT, &[HAS_WORKER, ("kept", KEPT_ON_SQLITE)]))
            .bind(consumer)
            .bind(digest.as_ref().map(<[u8; 32]>::as_slice))
            .bind(HEARTBEAT_TIMEOUT)
            .fetch_optional(&mut **connection)
            .timed::<DB>("looking up a webhook's consumer")
            .await;
    connections.give_back(connection);
    Ok(found?.map(|(is_paused, has_worker, kept)| Standing { is_paused, has_worker, kept }))
}
