//! Confirms the progress of idle partitions in one statement.

use super::Save;
use crate::db::{Syntax, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::tracking::{encode_anchor, multirange};
use crate::transaction::{SharedConnection, TransactionStore};

/// Returns whether the rows already hold all that these saves would write. If not, [`save`](crate::consumers::progress::save) has to run.
pub async fn confirm<DB: TransactionStore>(
    shared: &SharedConnection<DB>,
    saves: &[Save],
) -> Result<bool, Failure> {
    match DB::SYNTAX {
        Syntax::Postgres => {}
        Syntax::Sqlite => return Ok(false),
    }
    if saves.iter().any(|save| save.tracking.watermark > save.tracking.acknowledged) {
        return Ok(false);
    }
    let rows: serde_json::Value = saves
        .iter()
        .map(|Save { consumer, tracking }| {
            let partition = &tracking.partition;
            serde_json::json!({
                "consumer": consumer.0, "topic": &*partition.topic, "partition": partition.partition,
                "cluster": &*partition.cluster, "topic_id": partition.topic_id.to_string(),
                "incarnation": partition.incarnation, "next": tracking.acknowledged,
                "ahead": multirange(&tracking.ahead.relied),
                "anchor": tracking.anchor.map(|anchor| format!(r"\x{}", hex::encode(encode_anchor(anchor)))),
            })
        })
        .collect();
    let mut guard = shared.borrow().await?;
    let confirmed = sql("
        UPDATE handstamp.progress SET updated_at = now() WHERE ctid = ANY (ARRAY(
            SELECT p.ctid FROM jsonb_populate_recordset(NULL::handstamp.progress, $1::text::jsonb) AS w
            JOIN handstamp.progress p USING (consumer, topic, partition, cluster, topic_id, incarnation)
            WHERE p.next >= w.next AND p.ahead + int8multirange(int8range(NULL, p.next)) @> w.ahead
              AND (w.anchor IS NULL OR p.anchor >= w.anchor)
            FOR NO KEY UPDATE OF p SKIP LOCKED))")
    .bind(rows.to_string())
    .execute(guard.connection())
    .timed::<DB>("saving the progress")
    .await;
    match guard.finish(confirmed) {
        // Outside a transaction, the database's default isolation level applies.
        Err(failure) if failure.is_serialization_failure() => Ok(false),
        confirmed => Ok(confirmed? == saves.len() as u64),
    }
}
