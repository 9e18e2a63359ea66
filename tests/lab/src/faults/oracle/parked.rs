//! Finds valid events that stay parked after the faults.

use std::collections::BTreeMap;
use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

use crate::faults::ledger::{Fate, LedgerState};
use crate::faults::worker::Receipts;

/// The 30 seconds that a worker has after a short outage, and 15 more for a busy machine.
const GRACE: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A scheduled retry does not excuse a dead letter. Stored messages are waiting, not parked.
const OPEN: &str = r#"
SELECT c.name, l.partition, l."offset", coalesce(substring(l.error FROM '`([a-z]+)` after a call'), l.reason)
FROM handstamp.dead_letters l JOIN handstamp.consumers c ON c.id = l.consumer
WHERE l.closed_at IS NULL AND l.reason <> 'stored' AND c.name IN ('laboratory', 'receipts')"#;

/// Consumer, partition, offset and reason.
type OpenDeadLetter = (String, i32, i64, String);

/// A description of each valid event that is parked, by event number and consumer.
#[derive(Debug)]
pub struct LeftParked(pub BTreeMap<(usize, String), String>);

impl LeftParked {
    /// Waits for the workers to close the dead letters of valid events, and returns those left when their time is up.
    /// It only reads: a replay by the lab would hide that the workers do not recover on their own.
    pub async fn after(
        faults_ended: Instant,
        state: &LedgerState,
        connection: &mut PgConnection,
    ) -> sqlx::Result<Self> {
        loop {
            let is_overdue = faults_ended.elapsed() >= GRACE;
            let left = Self::among(sqlx::query_as(OPEN).fetch_all(&mut *connection).await?, state);
            if left.0.is_empty() || is_overdue {
                return Ok(left);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn among(letters: Vec<OpenDeadLetter>, state: &LedgerState) -> Self {
        let valid = |(consumer, partition, offset, reason): OpenDeadLetter| {
            let number = state.number_at(partition, offset)?;
            let fate = state.events[number].fate;
            let is_valid =
                matches!(fate, Fate::Applied(_)) || consumer == Receipts::CONSUMER && !fate.is_tombstone();
            let text =
                format!("left parked by `{consumer}` as `{reason}`: event {number} at {partition}@{offset}");
            is_valid.then_some(((number, consumer), text))
        };
        Self(letters.into_iter().filter_map(valid).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::ledger::Event;
    use crate::faults::worker::{CONSUMER, HandlerFault};

    /// Counts the events left parked in a partition with a valid event, a crashing one, the first once more, and a tombstone.
    fn left(consumer: &str, offsets: &[i64]) -> usize {
        let fates =
            [Fate::Applied(HandlerFault::None), Fate::Parked(HandlerFault::Crashes), Fate::PARKED_TOMBSTONE];
        let events = fates.map(|fate| Event { fate, ..Event::valid(1) }).into();
        let state = LedgerState { events, logs: vec![vec![0, 1, 0, 2]], ..LedgerState::default() };
        let letters = offsets.iter().map(|offset| (consumer.to_owned(), 0, *offset, "crashed".to_owned()));
        LeftParked::among(letters.collect(), &state).0.len()
    }

    #[test]
    fn a_valid_event_counts_once_however_many_of_its_records_are_parked() {
        assert_eq!(left(CONSUMER, &[0, 2]), 1);
    }

    #[test]
    fn a_tombstone_counts_for_no_handler() {
        assert_eq!((left(CONSUMER, &[3]), left(Receipts::CONSUMER, &[3])), (0, 0));
    }

    #[test]
    fn a_poison_event_counts_only_for_the_handler_that_could_apply_it() {
        assert_eq!((left(CONSUMER, &[1]), left(Receipts::CONSUMER, &[1])), (0, 1));
    }
}
