//! Detects a queue whose messages wait although no worker is busy with any.

use crate::Millis;

/// How many probes in a row must fail. One failure may be a leader election.
const FAILED_PROBES: u32 = 2;

/// What the broker said about its backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BacklogProbe {
    Failed,
    /// No message waits, or the broker cannot tell for certain.
    Clear,
    Waiting,
}

/// Why a worker must reconnect, and is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueStall {
    /// Messages wait, and no worker receives them.
    Undelivered,
    /// Nothing shows that the queue is empty.
    Unreachable,
}

/// Watches one queue.
#[derive(Debug, Default)]
pub struct QueueStallDetector {
    /// When messages were first seen waiting, with no worker active since.
    waiting_since: Option<Millis>,
    failed_probes: u32,
}

impl QueueStallDetector {
    /// Evaluates a probe. `idle` is the time since any worker last had a message in flight, and `is_busy` says that
    /// this worker has had one since its last probe.
    pub fn probed(
        &mut self,
        now: Millis,
        probe: BacklogProbe,
        (is_busy, idle): (bool, Millis),
        patience: Millis,
    ) -> Option<QueueStall> {
        match probe {
            _ if is_busy => *self = Self::default(),
            BacklogProbe::Clear => *self = Self::default(),
            BacklogProbe::Failed => self.failed_probes = self.failed_probes.saturating_add(1),
            BacklogProbe::Waiting => {
                self.waiting_since.get_or_insert(now);
                self.failed_probes = 0;
            }
        }
        if self.failed_probes >= FAILED_PROBES {
            return Some(QueueStall::Unreachable);
        }
        let has_waited = self.waiting_since.is_some_and(|since| since + patience <= now);
        (has_waited && idle >= patience).then_some(QueueStall::Undelivered)
    }
}

#[cfg(test)]
mod tests {
    use super::BacklogProbe::{Clear, Failed, Waiting};
    use super::*;

    /// Probes once per second with a patience of two, and returns the last result.
    fn last_stall(probes: &[BacklogProbe], is_busy: bool, idle: u64) -> Option<QueueStall> {
        let mut detector = QueueStallDetector::default();
        let step = |(second, probe): (u64, &BacklogProbe)| {
            detector.probed(Millis(second * 1_000), *probe, (is_busy, Millis(idle)), Millis(2_000))
        };
        (0..).zip(probes).map(step).collect::<Vec<_>>().pop().flatten()
    }

    #[test]
    fn waiting_messages_are_a_stall_only_if_no_worker_is_active() {
        assert_eq!(last_stall(&[Waiting; 3], false, 9_000), Some(QueueStall::Undelivered));
        assert_eq!(last_stall(&[Waiting; 3], false, 1_000), None);
        assert_eq!(last_stall(&[Waiting, Clear, Waiting], false, 9_000), None);
    }

    #[test]
    fn failed_probes_matter_only_to_an_idle_worker() {
        assert_eq!(last_stall(&[Failed; 2], false, 0), Some(QueueStall::Unreachable));
        assert_eq!(last_stall(&[Failed, Waiting, Failed], false, 0), None);
        assert_eq!(last_stall(&[Failed; 2], true, 0), None);
    }
}
