//! Writing records outside the load, and waiting for the workers to process them.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::sleep;

use crate::faults::ledger::Event;
use crate::faults::load::ACCOUNTS;
use crate::faults::testbed::Testbed;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// At least 90 s, and longer on a starved machine. A half-open connection alone can hold locks for 35 s.
const MAX_IDLE_POLLS: u32 = 360;

/// Writes the given number of records to each partition, repeating its events after `max_events`. Like a keyed
/// producer, it keeps an account in one partition.
pub async fn write(testbed: &Testbed, counts: &[u64], max_events: u64) {
    let mut records = Vec::new();
    for (partition, &count) in (0..).zip(counts) {
        let accounts = (i64::from(partition)..ACCOUNTS.cast_signed()).step_by(counts.len()).cycle();
        let events: Vec<_> = (0..count.min(max_events))
            .zip(accounts)
            .map(|(_, account)| testbed.ledger.add(Event::valid(account)))
            .collect();
        records.extend((0..count).zip(events.iter().cycle()).map(|(_, &event)| (partition, event)));
    }
    testbed.write_all(&records).await;
}

/// Writes `count` new events to every partition.
pub async fn write_each(testbed: &Testbed, count: u64) {
    write(testbed, &vec![count; testbed.ledger.ends().len()], count).await;
}

/// Waits until the group has committed every record written so far, for as long as it makes progress.
pub async fn drain(testbed: &Testbed) -> Result<()> {
    let ends = testbed.ledger.ends();
    let (mut lowest_lag, mut processed, mut idle_polls) = (i64::MAX, 0, 0);
    while idle_polls < MAX_IDLE_POLLS {
        let lag: i64 = ends.iter().zip(testbed.committed()).map(|(end, next)| (end - next).max(0)).sum();
        if lag == 0 {
            return Ok(());
        }
        // Redeliveries are not progress: a worker could repeat them indefinitely. Neither are records that the load
        // has written since.
        let counts = testbed.journal.counts();
        let delivered =
            (counts.deliveries - counts.redeliveries).min(ends.iter().sum::<i64>().cast_unsigned());
        let progress = (lowest_lag.min(lag), delivered);
        idle_polls = if progress == (lowest_lag, processed) { idle_polls + 1 } else { 0 };
        (lowest_lag, processed) = progress;
        sleep(POLL_INTERVAL).await;
    }
    bail!("no progress after the faults; {}", testbed.describe_lag())
}
