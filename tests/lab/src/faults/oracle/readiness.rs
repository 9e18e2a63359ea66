//! Finds partitions that stand still while their worker claims to be ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions, PgConnection};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::faults::journal::Journal;
use crate::faults::ledger::Ledger;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A consumer and a partition.
type Lane = (String, i32);

/// Compares the workers' readiness with the ledger and the progress in the database.
#[derive(Debug)]
pub struct ReadinessWatch {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Option<Vec<String>>>,
}

#[derive(Debug, Default)]
struct Waits {
    /// The offset of each lane's first waiting record, and when it was first seen waiting.
    waiting: BTreeMap<Lane, (i64, Instant)>,
    /// Lanes that waited for too long under a ready worker.
    violations: BTreeMap<Lane, String>,
    saw_ready: bool,
}

impl ReadinessWatch {
    /// How long a worker may stay ready while records wait in a partition that makes no progress.
    pub const MAX_WAIT: Duration = Duration::from_mins(1);

    pub fn start(database: PgConnectOptions, ledger: Arc<Ledger>, journal: Arc<Journal>) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (mut waits, mut connection) = (Waits::default(), None);
            loop {
                tokio::select! {
                    _ = &mut stopped => return waits.saw_ready.then(|| waits.violations.into_values().collect()),
                    () = sleep(POLL_INTERVAL) => {}
                }
                // Read the ledger first, so that a record counts as waiting only if it did at the time of the query.
                let ends = ledger.ends();
                // Some faults stop or freeze the database.
                let Ok(Ok(progress)) = timeout(QUERY_TIMEOUT, read(&database, &mut connection)).await else {
                    continue;
                };
                let now = Instant::now();
                for (consumer, partitions, offsets) in progress {
                    let next: BTreeMap<_, _> = partitions.into_iter().zip(offsets).collect();
                    for (partition, end) in (0..).zip(&ends) {
                        let waiting =
                            Some(next.get(&partition).copied().unwrap_or(0)).filter(|next| next < end);
                        waits.observe(
                            now,
                            (consumer.clone(), partition),
                            waiting,
                            journal.ready_since(partition),
                        );
                    }
                }
            }
        });
        Self { stop, task }
    }

    /// Describes each violation. Returns `None` if no worker was ever seen ready, so that nothing was checked.
    pub async fn stop(self) -> Option<Vec<String>> {
        let _ended = self.stop.send(());
        self.task.await.expect("the watcher panicked")
    }
}

/// Returns each Kafka consumer with its partitions and their next offsets. Keeps the connection only if it works.
async fn read(
    database: &PgConnectOptions,
    idle: &mut Option<PgConnection>,
) -> sqlx::Result<Vec<(String, Vec<i32>, Vec<i64>)>> {
    let mut connection = match idle.take() {
        Some(connection) => connection,
        None => database.connect().await?,
    };
    let progress = sqlx::query_as(
        "SELECT name, ARRAY (SELECT partition FROM handstamp.progress WHERE consumer = c.id ORDER BY partition),
                      ARRAY (SELECT next FROM handstamp.progress WHERE consumer = c.id ORDER BY partition)
         FROM handstamp.consumers c WHERE c.name IN ('laboratory', 'receipts')",
    )
    .fetch_all(&mut connection)
    .await?;
    *idle = Some(connection);
    Ok(progress)
}

impl Waits {
    /// `waiting` is the offset of the lane's first unprocessed record, if it has one.
    fn observe(&mut self, now: Instant, lane: Lane, waiting: Option<i64>, ready_since: Option<Instant>) {
        self.saw_ready |= ready_since.is_some();
        let before = self.waiting.remove(&lane);
        let Some(offset) = waiting else { return };
        let since = before.filter(|(earlier, _)| *earlier == offset).map_or(now, |(_, since)| since);
        let overlap =
            ready_since.map_or(Duration::ZERO, |ready| now.saturating_duration_since(ready.max(since)));
        if overlap > ReadinessWatch::MAX_WAIT {
            let ((consumer, partition), seconds) = (&lane, overlap.as_secs());
            let text = format!("ready for {seconds} s while `{consumer}` stood at {partition}@{offset}");
            self.violations.insert(lane.clone(), text);
        }
        self.waiting.insert(lane, (offset, since));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts violations in samples of the time, the waiting offset, and the start of readiness. Times are seconds.
    fn violations(samples: &[(u64, Option<i64>, Option<u64>)]) -> usize {
        let (mut waits, start) = (Waits::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for &(now, waiting, ready_since) in samples {
            waits.observe(at(now), ("consumer".to_owned(), 0), waiting, ready_since.map(at));
        }
        waits.violations.len()
    }

    #[test]
    fn a_record_that_waits_over_a_minute_under_a_ready_worker_is_one_violation() {
        assert_eq!(violations(&[(0, Some(5), Some(0)), (60, Some(5), Some(0))]), 0);
        assert_eq!(violations(&[(0, Some(5), Some(0)), (61, Some(5), Some(0)), (99, Some(5), Some(0))]), 1);
    }

    #[test]
    fn progress_and_the_absence_of_work_restart_the_minute() {
        assert_eq!(violations(&[(0, Some(5), Some(0)), (50, Some(6), Some(0)), (99, Some(6), Some(0))]), 0);
        assert_eq!(violations(&[(0, None, Some(0)), (90, Some(5), Some(0)), (99, Some(5), Some(0))]), 0);
    }

    #[test]
    fn only_the_time_for_which_the_worker_was_ready_counts() {
        assert_eq!(violations(&[(0, Some(5), Some(0)), (90, Some(5), None), (99, Some(5), Some(91))]), 0);
    }
}
