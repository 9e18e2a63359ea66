//! Notices that the database lost commits, which a queue never redelivers.
//!
//! A worker numbers its heartbeats, and no other process writes them. So the stored number falls only if the database goes
//! back, whatever clocks, other workers and operators do.

use metrics::Counter;
use tracing::warn;
use uuid::Uuid;

use super::ConsumerScope;
use crate::metrics::went_back;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::heartbeats;
use handstamp_inbox::transaction::SharedConnection;

/// Compares a worker's stored heartbeat with the last one that the database confirmed.
#[derive(Default)]
pub struct LostCommitCheck {
    readers: Vec<QueueReader>,
    sequence: u64,
    confirmed: Option<u64>,
}

struct QueueReader {
    id: ConsumerId,
    name: &'static str,
    went_back: Counter,
}

impl LostCommitCheck {
    /// Adds a consumer that reads a queue.
    pub fn watch(&mut self, scope: &ConsumerScope) {
        self.readers.push(QueueReader { id: scope.id, name: scope.name, went_back: went_back(scope.name) });
    }

    /// Returns the next heartbeat's number, if it needs one.
    pub(super) fn next_sequence(&mut self) -> Option<u64> {
        self.sequence += 1;
        (!self.readers.is_empty()).then_some(self.sequence)
    }

    /// Records that the latest heartbeat has committed.
    pub(super) fn confirm(&mut self) {
        self.confirmed = Some(self.sequence);
    }

    /// Reports each loss once. Run it before a heartbeat, which would hide a loss.
    pub(super) async fn run<DB: Store>(
        &mut self,
        connection: &SharedConnection<DB>,
        worker: Uuid,
    ) -> Result<(), Failure> {
        // All consumers share the database, so one row tells.
        let Some(consumer) = self.readers.first().map(|reader| reader.id) else { return Ok(()) };
        let stored = heartbeats::sequence(connection, consumer, worker).await?;
        if stored < self.confirmed {
            for reader in &self.readers {
                reader.went_back.increment(1);
                warn!(
                    consumer = reader.name,
                    "the database lost commits in a restore or failover, and a queue does not redeliver acknowledged \
                     messages; rewind the queue or resend them, as the manual describes under \"Recover the sources\""
                );
            }
        }
        self.confirmed = stored;
        Ok(())
    }
}
