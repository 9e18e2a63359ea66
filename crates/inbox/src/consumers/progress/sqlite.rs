use sqlx::{Sqlite, SqliteConnection};

use super::{ProgressStore, RestartUpdate, Save, StoredRestarts};
use crate::transaction::tracking;

impl ProgressStore for Sqlite {
    /// `?1` is the watermark, `?8` the acknowledged watermark and `?9` the anchor.
    async fn save_progress(connection: &mut SqliteConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        let mut written = Vec::with_capacity(saves.len());
        for Save { consumer, tracking } in saves {
            let updated = sqlx::query(
                "UPDATE handstamp_progress
                 SET next = MAX(next, ?1), passed = MAX(passed, ?1), updated_at = unixepoch(),
                     anchor = coalesce(MAX(anchor, ?9), anchor, ?9)
                 WHERE consumer = ?2 AND topic = ?3 AND partition = ?4 AND cluster = ?5 AND topic_id = ?6
                   AND incarnation = ?7 AND next >= ?8",
            )
            .bind(tracking.watermark)
            .bind(consumer.0)
            .bind(&*tracking.partition.topic)
            .bind(tracking.partition.partition)
            .bind(&*tracking.partition.cluster)
            .bind(tracking.partition.topic_id)
            .bind(tracking.partition.incarnation)
            .bind(tracking.acknowledged)
            .bind(tracking.anchor.map(tracking::encode_anchor))
            .execute(&mut *connection)
            .await?;
            written.push(updated.rows_affected() == 1);
        }
        Ok(written)
    }

    async fn save_restarts(connection: &mut SqliteConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        for RestartUpdate { consumer, partition, restarts } in rows {
            let StoredRestarts { started, starts, crashed, crashes, handled_by } = restarts.into();
            sqlx::query(
                "UPDATE handstamp_progress SET started = ?, starts = ?, crashed = ?, crashes = ?, handled_by = ?
                 WHERE consumer = ? AND topic = ? AND partition = ? AND incarnation = ?",
            )
            .bind(started)
            .bind(starts)
            .bind(crashed)
            .bind(crashes)
            .bind(handled_by)
            .bind(consumer.0)
            .bind(&*partition.topic)
            .bind(partition.partition)
            .bind(partition.incarnation)
            .execute(&mut *connection)
            .await?;
        }
        Ok(())
    }
}
