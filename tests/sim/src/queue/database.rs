//! The inbox, the crash counts and the handler. Checks each commit.

use handstamp_flow::queue::{ParkReason, QueueBatch};
use handstamp_flow::{BatchReport, Millis, OnFailure, Order, Outcome};

use super::broker::Receipt;
use super::scenario::{Behaviour, Faults, Scenario};
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::Invariant;

#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// Whether the message is applied, parked or stored.
    pub(super) is_processed: bool,
    pub(super) crashes: u32,
    pub(super) was_isolated: bool,
    /// How often the handler failed on it.
    failures: u32,
}

/// One batch's transaction, which takes effect at the instant when the batch ends.
pub(super) struct Transaction<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) random: &'a mut Random,
    pub(super) rows: &'a mut [Row],
    pub(super) dropped: &'a [usize],
    pub(super) now: u64,
}

impl Transaction<'_> {
    /// Returns `None` if the handler crashes the process.
    pub(super) fn run(
        &mut self,
        batch: &QueueBatch,
        receipts: &[Receipt],
    ) -> Checked<Option<(Outcome, BatchReport)>> {
        let mut report = BatchReport { handlers: Millis(receipts.len() as u64), ..BatchReport::default() };
        if self.scenario.database_outage.contains(&self.now) || self.fails() {
            return Ok(Some((Outcome::Environment, report)));
        }
        if receipts.len() > 1 && self.fails() {
            return Ok(Some((Outcome::Environment, BatchReport { conflict: true, ..report })));
        }
        if self.fails() {
            report.postponed = self.random.index(receipts.len());
        }
        let receipts = &receipts[..receipts.len() - report.postponed];
        for (index, receipt) in
            receipts.iter().enumerate().filter(|_| batch.park.is_none() && batch.store.is_none())
        {
            let Some(outcome) = self.call(receipt.message) else { return Ok(None) };
            if outcome != Outcome::Done {
                // A handler that takes a whole batch names no culprit.
                let culprit = self.random.chance(700).then_some(index);
                let retry_after = self.scenario.retry_after.filter(|_| outcome == Outcome::Failed);
                return Ok(Some((
                    outcome,
                    BatchReport { in_handler: true, culprit, retry_after, ..BatchReport::default() },
                )));
            }
        }
        let is_unknown = self.fails();
        if !is_unknown || self.random.chance(500) {
            for receipt in receipts {
                self.commit(batch, *receipt, &mut report)?;
            }
        }
        Ok(Some(if is_unknown {
            (Outcome::Unknown, BatchReport::default())
        } else {
            (Outcome::Done, report)
        }))
    }

    fn fails(&mut self) -> bool {
        self.scenario.fails(self.now, self.random)
    }

    fn call(&mut self, message: usize) -> Option<Outcome> {
        let row = &mut self.rows[message];
        let outcome = match self.scenario.messages[message].behaviour {
            _ if row.is_processed => Outcome::Done,
            Behaviour::Crashes => return None,
            Behaviour::Rejects => Outcome::Rejected,
            Behaviour::BreaksConnection => Outcome::Environment,
            Behaviour::Fails => Outcome::Failed,
            Behaviour::FailsOnce if row.failures == 0 => Outcome::Failed,
            Behaviour::Works if self.scenario.downstream_outage.contains(&self.now) => Outcome::Failed,
            _ => Outcome::Done,
        };
        row.failures += u32::from(outcome != Outcome::Done);
        Some(outcome)
    }

    fn commit(&mut self, batch: &QueueBatch, receipt: Receipt, report: &mut BatchReport) -> Checked {
        let (messages, index) = (&self.scenario.messages, receipt.message);
        if std::mem::replace(&mut self.rows[index].is_processed, true) {
            return Ok(());
        }
        let message = messages[index];
        let overtaken = (0..index).find(|earlier| {
            !self.rows[*earlier].is_processed
                && message.unit.is_some()
                && messages[*earlier].unit == message.unit
                && !self.dropped.contains(earlier)
        });
        ensure(overtaken.is_none(), Invariant::Order, || format!("message {index} overtook {overtaken:?}"))?;
        if batch.store.is_some() {
            let Scenario { limits, config, .. } = self.scenario;
            let bytes: usize = messages.iter().map(|message| message.bytes).sum();
            let may_be_crowded = self.rows.iter().any(|row| row.failures > 0)
                && (messages.len() >= config.max_messages / 2 || bytes >= config.max_bytes / 4);
            let has_reason = may_be_crowded
                || limits.deliveries.is_some()
                || limits.max_hold.is_some()
                || config.order == Order::Key;
            let is_justified = has_reason && !config.is_leased && config.retry.on_failure == OnFailure::Park;
            return ensure(is_justified, Invariant::OnlyBadParked, || {
                format!("{batch:?} stored {message:?}")
            });
        }
        if batch.park.is_none() && message.behaviour != Behaviour::Malformed {
            report.applied += 1;
            return Ok(());
        }
        report.parked += 1;
        let is_justified =
            batch.tickets.len() == 1 && batch.park.is_none_or(|reason| self.may_park(receipt, reason));
        ensure(is_justified, Invariant::OnlyBadParked, || {
            format!("{batch:?} parked {message:?} with {:?}", self.rows[index])
        })
    }

    fn may_park(&self, receipt: Receipt, reason: ParkReason) -> bool {
        let Scenario { faults, config, messages, .. } = self.scenario;
        let (row, behaviour) = (&self.rows[receipt.message], messages[receipt.message].behaviour);
        match reason {
            ParkReason::Failed if behaviour == Behaviour::Rejects => row.failures > 0,
            ParkReason::Failed => row.failures >= config.retry.attempts,
            // A kill during an isolated batch looks the same as a crash.
            ParkReason::Crashed => {
                behaviour == Behaviour::Crashes
                    || (matches!(faults, Faults::All | Faults::RestartLoop) && row.was_isolated)
            }
        }
    }
}
