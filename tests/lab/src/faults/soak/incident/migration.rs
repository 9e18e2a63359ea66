//! A migration that makes every event violate a constraint, and its repair.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use crate::faults::oracle::ReadinessWatch;
use crate::faults::testbed::Testbed;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const BREAK: &str = "ALTER TABLE effects ADD COLUMN region text NOT NULL DEFAULT '';
                     ALTER TABLE effects ALTER COLUMN region DROP DEFAULT";
const REPAIR: &str = "ALTER TABLE effects ALTER COLUMN region SET DEFAULT ''";
const FAILING_PARTITIONS: &str =
    "SELECT DISTINCT partition FROM handstamp.dead_letters WHERE error LIKE '%region%'";

/// Describes each partition whose worker stayed ready for too long. Parking advances the progress, so the
/// [`ReadinessWatch`] does not see these.
pub async fn inject(testbed: &Testbed, duration: Duration) -> Result<Vec<String>> {
    let mut connection = testbed.connect().await?;
    sqlx::raw_sql(BREAK).execute(&mut connection).await?;
    let (started, mut failing_since, mut false_ready) = (Instant::now(), BTreeMap::new(), BTreeMap::new());
    while started.elapsed() < duration {
        sleep(POLL_INTERVAL).await;
        for partition in sqlx::query_scalar::<_, i32>(FAILING_PARTITIONS).fetch_all(&mut connection).await? {
            let failing = *failing_since.entry(partition).or_insert_with(Instant::now);
            let overlap = testbed.journal.ready_since(partition).map(|ready| ready.max(failing).elapsed());
            if let Some(overlap) = overlap.filter(|overlap| *overlap > ReadinessWatch::MAX_WAIT) {
                let text =
                    format!("ready for {} s while partition {partition} only parked", overlap.as_secs());
                false_ready.insert(partition, text);
            }
        }
    }
    sqlx::raw_sql(REPAIR).execute(&mut connection).await?;
    ensure!(!failing_since.is_empty(), "the migration parked no event");
    Ok(false_ready.into_values().collect())
}
