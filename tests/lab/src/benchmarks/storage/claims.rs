use std::time::Instant;

use anyhow::{Result, ensure};
use handstamp_tests::TestDatabase;
use indicatif::ProgressBar;
use sqlx::{Connection, PgConnection};

use super::super::inbox::CLAIM;
use super::super::statistics::median;
use super::ids::Ids;
use super::tables;

/// Keys per claim, which matches handstamp's default batch size.
const KEYS: u64 = 500;
const TIMED: u64 = 200;
/// The warm-up claims one key per this many rows, so that every page is cached and has been written since the
/// checkpoint.
const ROWS_PER_WARM_UP: u64 = 20;

/// The cost of a claim in tables that differ only in size.
pub struct ClaimCost {
    pub ids: Ids,
    pub rows: [u64; 2],
    /// For each key, in microseconds; the median of [`TIMED`] claims.
    pub micros: [f64; 2],
}

impl ClaimCost {
    /// Fills a table to each of the two sizes, and times claims at each.
    pub async fn measure(ids: Ids, rows: [u64; 2], progress: &ProgressBar) -> Result<Self> {
        let database = TestDatabase::with_inbox().await;
        let mut connection = PgConnection::connect_with(&database.options()).await?;
        let (mut filled, mut micros) = (0, [0.0; 2]);
        for (rows, micros) in rows.into_iter().zip(&mut micros) {
            tables::fill_unindexed(database.pool(), ids, rows.saturating_sub(filled), progress).await?;
            // Keep the fill's hint bits and dirty pages out of the measurement.
            for statement in ["VACUUM (ANALYZE) handstamp.inbox", "CHECKPOINT"] {
                sqlx::query(statement).execute(&mut connection).await?;
            }
            let warm_up = rows / ROWS_PER_WARM_UP / KEYS;
            *micros = per_key(&mut connection, ids, warm_up).await?;
            filled = rows + (warm_up + TIMED) * KEYS;
        }
        Ok(Self { ids, rows, micros })
    }

    /// Returns the cost in the larger table relative to the smaller one.
    pub fn ratio(&self) -> f64 {
        let [small, large] = self.micros;
        large / small
    }
}

async fn per_key(connection: &mut PgConnection, ids: Ids, warm_up: u64) -> Result<f64> {
    let mut took = Vec::new();
    for claim in 0..warm_up + TIMED {
        let keys = (0..KEYS).map(|_| ids.stored(ids.draw())).collect::<Result<Vec<_>>>()?;
        let mut transaction = connection.begin().await?;
        let started = Instant::now();
        let claimed = sqlx::query(CLAIM).bind(keys).execute(&mut *transaction).await?;
        let elapsed = started.elapsed();
        transaction.commit().await?;
        ensure!(claimed.rows_affected() == KEYS, "the inbox already had some of the new keys");
        if claim >= warm_up {
            took.push(elapsed);
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "500")]
    let keys = KEYS as f64;
    Ok(median(took).as_secs_f64() * 1e6 / keys)
}
