//! Locks on the application's rows. A record takes its rows in ascending order, so only batches of several can deadlock.

use handstamp_flow::{AbortReason, BatchId, Coordination, StepResult};

use super::database::TransactionId;
use super::kafka::Record;
use super::state::{Consumer, consumer};
use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lock {
    Serial(Consumer),
    Row(u64),
}

impl World {
    /// Acquires a batch's serial lock and these records' row locks. The error is the step's result, or `None` while
    /// waiting.
    pub(super) fn lock_rows(
        &mut self,
        index: usize,
        id: BatchId,
        open: TransactionId,
        records: &[Record],
    ) -> Result<(), Option<StepResult>> {
        let rows = self.knobs.shared_rows;
        let Some(run) = self.processes[index].batches.get_mut(&id).filter(|_| rows > 0) else {
            return Ok(());
        };
        let serial_lock =
            (run.batch.coordination == Coordination::Serial).then(|| Lock::Serial(consumer(run.first().0)));
        let rows = records.iter().flat_map(|record| {
            let (one, other) = (record.id % rows, record.id / rows % rows);
            [one.min(other), one.max(other)].map(Lock::Row)
        });
        let Some(blocked) = serial_lock.into_iter().chain(rows).find(|lock| !self.database.lock(open, *lock))
        else {
            return Ok(());
        };
        let has_several = run.records.len() > 1;
        if !self.random.chance(if has_several && Some(blocked) != serial_lock { 300 } else { 5 }) {
            return Err(None);
        }
        run.conflict = has_several || serial_lock.is_some();
        self.report.conflicts += u64::from(run.conflict);
        let is_ended = self.database.is_ended(open);
        Err(Some(StepResult::Failed(if is_ended {
            AbortReason::TransactionEnded
        } else {
            AbortReason::Environment
        })))
    }

    /// Returns whether a batch signals that its process has fallen back to single messages of this consumer.
    pub(super) fn has_fallback(&self, of: Consumer) -> bool {
        let mut runs = self.processes.iter().flat_map(|process| process.batches.values());
        runs.any(|run| {
            run.batch.coordination == Coordination::SignalFallback && consumer(run.first().0) == of
        })
    }
}
