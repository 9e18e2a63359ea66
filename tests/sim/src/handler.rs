use handstamp_flow::{AbortReason, StepResult};

use super::database::TransactionId;
use super::kafka::{Kind, Record};
use super::oracle::{Breach, CheckResult};
use super::state::Effect;
use super::world::World;

/// Simulated handlers: their writes and failure modes between claim and guard.
impl World {
    /// Completes a handler call: writes the effect, then behaves as the record's kind dictates.
    pub(super) fn handle(
        &mut self,
        open: TransactionId,
        effect: Effect,
        record: Record,
    ) -> Result<StepResult, Breach> {
        let fails = match record.kind {
            Kind::Poison => Some(AbortReason::Handler),
            Kind::Flaky if self.random.chance(500) => Some(AbortReason::Handler),
            Kind::Rejected => Some(AbortReason::Rejected),
            _ => None,
        };
        let written = self.database.apply(open, Effect { failed: fails.is_some(), ..effect });
        let fails = if written { fails } else { Some(AbortReason::Handler) };
        if let Some(abort_reason) = fails {
            // After a failure, the executor checks whether any call in the batch ended the transaction.
            let ended = self.database.is_ended(open);
            return Ok(StepResult::Failed(if ended { AbortReason::TransactionEnded } else { abort_reason }));
        }
        let fixed = self.fixed.contains(&record.id);
        Ok(match record.kind {
            Kind::SwallowsError => {
                self.report.errors_hidden += 1;
                self.database.abort(open);
                StepResult::Done
            }
            Kind::Committing if !fixed => {
                self.report.transactions_ended += 1;
                self.commit_inside(open)?;
                self.result_after_end()
            }
            Kind::RollingBack if !fixed => {
                self.report.transactions_ended += 1;
                self.database.roll_back_inside(open);
                self.result_after_end()
            }
            _ => StepResult::Done,
        })
    }

    /// Returns the result of a handler that ended its transaction. If it also fails, that is detected immediately.
    fn result_after_end(&mut self) -> StepResult {
        if self.random.chance(300) {
            StepResult::Failed(AbortReason::TransactionEnded)
        } else {
            StepResult::Done
        }
    }

    fn commit_inside(&mut self, open: TransactionId) -> CheckResult {
        let committed = self.database.commit_inside(open);
        self.committed(&committed)
    }
}
