//! Applies a batch's outcome to the sub-lanes that it served.

use super::LogScheduler;
use super::running::{Running, RunningPart};
use super::sharing::COOLDOWN;
use crate::handler::verdict::{CommittedBatch, FinishedBatch, Verdict, culprit_key};
use crate::log::lane::Lane;
use crate::{
    Action, BatchId, BatchReport, Millis, Offset, Order, Outcome, ReassignReason, StopReason, SubLaneId,
};

impl<R: Clone> LogScheduler<R> {
    pub(crate) fn finished(
        &mut self,
        id: BatchId,
        outcome: Outcome,
        report: BatchReport,
        actions: &mut Vec<Action<R>>,
    ) {
        let Some(mut batch) = self.batches.remove(&id) else { return };
        if let Some(next) = batch.next {
            self.chains.finished(self.now, id, next, outcome);
        }
        let Some((tp, offset)) = batch.record(report.culprit.unwrap_or(0)).or_else(|| batch.record(0)) else {
            return;
        };
        batch.postpone(report.postponed);
        for part in &batch.parts {
            for sub_lane in part.sub_lanes() {
                self.busy.remove(&sub_lane);
            }
            self.saves.touch(part.sub_lane.tp);
            self.commits.touch(part.sub_lane.tp);
        }
        self.readmit(tp.topic);
        let now = self.now;
        let handler = self.handler(tp.topic);
        let took = handler.policy.stopped(now, id, report);
        handler.uses_snapshot |= report.uses_snapshot;
        if handler.uses_snapshot {
            // The lane stayed queued while it ran, so it is ahead of those that waited for it.
            self.ready.move_to_back(tp);
        }
        self.retry_slots.finished(now, id, took.all, outcome, report);

        let stop = match outcome {
            Outcome::TransactionEnded => Some(StopReason::TransactionEnded { tp, offset }),
            Outcome::Misconfigured => Some(StopReason::Misconfigured { tp, offset }),
            _ => None,
        };
        if let Some(reason) = stop {
            return self.halt(&batch, reason, actions);
        }
        let is_shared = batch.is_shared();
        let messages = batch.records();
        if is_shared && batch.deadline.is_none() && report.in_handler {
            self.handler(tp.topic).shares_from = now + COOLDOWN;
        }
        batch.parts.retain(|part| {
            let is_current = self.current(part).is_some();
            if !is_current {
                part.sub_lanes().for_each(|sub_lane| self.requeue(sub_lane));
            }
            is_current
        });
        let Some(part) = batch.parts.first() else { return };
        match outcome {
            Outcome::Done | Outcome::Skipped => {}
            // The failure may belong to any of the sub-lanes, and recurs in that one's own batch.
            _ if is_shared => return self.shared_batch_failed(&batch, outcome, messages),
            Outcome::WentBack => return self.reassign(tp, ReassignReason::WentBack, actions),
            Outcome::Superseded => return self.reassign(tp, ReassignReason::Superseded, actions),
            _ => {}
        }
        let first = (part.sub_lane, part.offsets.first().copied().unwrap_or(offset));
        let keys = batch.parts.iter().flat_map(|part| {
            let partition = self.partitions.get(&part.sub_lane.tp);
            part.offsets.iter().map(move |offset| partition?.key(*offset))
        });
        let key = culprit_key(keys, report);
        let blocks_others = self.current(part).is_some_and(|lane| lane.options.order == Order::Partition);
        let attempt = batch.attempt;
        let verdict =
            self.verdict(FinishedBatch { id, first, key, blocks_others, messages, attempt, outcome, report });
        let news = self.handler(tp.topic).policy.take_slowdown_news();
        actions.extend(news.map(|is_slowed| Action::Slowed { topic: tp.topic, is_slowed }));
        match verdict {
            Some(Verdict::Done { ends_outage }) => {
                self.succeeded(
                    &batch,
                    outcome,
                    CommittedBatch { messages, attempt: batch.attempt, took, report },
                    actions,
                );
                actions.extend(ends_outage.then_some(Action::RetryParked { tp }));
            }
            Some(Verdict::Split | Verdict::Park) => self.rerun(part, outcome, report, Some(now)),
            Some(Verdict::RetryAt(at)) => self.rerun(part, outcome, report, Some(at)),
            Some(Verdict::Defer(delay)) => self.rerun(part, outcome, report, Some(now + delay)),
            Some(Verdict::Hold) => self.rerun(part, outcome, report, None),
            Some(Verdict::Stop) => self.halt(&batch, StopReason::GivenUp { tp, offset }, actions),
            None => {}
        }
    }

    /// Returns a part's lane, unless its epoch has ended.
    /// This is invariant 4 of the offset rule in `log/mod.rs`.
    fn current(&mut self, part: &RunningPart) -> Option<&mut Lane> {
        let partition = self.partitions.get_mut(&part.sub_lane.tp)?;
        (partition.epoch == part.epoch).then_some(&mut partition.lane)
    }

    fn verdict(&mut self, batch: FinishedBatch<(SubLaneId, Offset)>) -> Option<Verdict> {
        let (SubLaneId { tp, number }, _) = batch.first;
        let state = &mut self.partitions.get_mut(&tp)?.lane;
        let policy = &mut self.handlers.get_mut(&tp.topic)?.policy;
        Some(policy.finished(self.now, state.options, batch, &mut state.sub_lane(number)?.first))
    }

    /// Finishes the records of a committed or skipped batch. This is invariant 1 of the offset rule in `log/mod.rs`.
    fn succeeded(
        &mut self,
        batch: &Running,
        outcome: Outcome,
        committed: CommittedBatch,
        actions: &mut Vec<Action<R>>,
    ) {
        let mut has_backlog = false;
        for part @ RunningPart { sub_lane, joined, offsets, watermark, .. } in &batch.parts {
            let Some(partition) = self.partitions.get_mut(&sub_lane.tp) else { continue };
            let acknowledged = (outcome == Outcome::Done).then_some(*watermark);
            let freed = partition.finished(sub_lane.number, offsets, committed, acknowledged);
            for number in joined {
                if let Some(state) = partition.lane.sub_lane(*number) {
                    state.joined_batch_finished(offsets.last(), committed);
                }
            }
            self.end_isolation();
            self.free(freed, actions);
            self.apply_backpressure(sub_lane.tp, actions);
            for sub_lane in part.sub_lanes() {
                has_backlog |= self.schedule(sub_lane);
            }
        }
        if let Some(handler) = batch.lanes().next().and_then(|tp| self.handlers.get_mut(&tp.topic)) {
            handler.policy.measure(self.now, committed, has_backlog);
        }
    }

    fn halt(&mut self, batch: &Running, reason: StopReason, actions: &mut Vec<Action<R>>) {
        for part in &batch.parts {
            if let Some(state) = self.current(part) {
                part.sub_lanes().for_each(|sub_lane| state.halt(sub_lane.number));
            }
        }
        self.stop(reason, actions);
    }

    fn shared_batch_failed(&mut self, batch: &Running, outcome: Outcome, records: usize) {
        let now = self.now;
        for part in &batch.parts {
            for sub_lane in part.sub_lanes() {
                if let Some(state) = self.current(part).and_then(|lane| lane.sub_lane(sub_lane.number)) {
                    state.shared_batch_failed(now, outcome, records);
                }
                self.schedule(sub_lane);
            }
        }
    }

    /// Runs a failed batch's sub-lane again at this time, or when the policy releases it.
    fn rerun(&mut self, part: &RunningPart, outcome: Outcome, report: BatchReport, at: Option<Millis>) {
        let sub_lane @ SubLaneId { tp, number } = part.sub_lane;
        let Some(partition) = self.partitions.get_mut(&tp) else { return };
        let is_open = partition.is_open();
        let Some(state) = partition.lane.sub_lane(number) else { return };
        state.failed(self.now, &part.offsets, outcome, report);
        if !is_open {
            self.dequeue(tp);
        } else if at == Some(self.now) {
            self.schedule(sub_lane);
        } else {
            state.wait_until(self.now, report, at.unwrap_or(Millis(u64::MAX)));
            self.waiting.extend(at.map(|at| (at, sub_lane)));
            if let Some(number) = partition.set_aside(number) {
                self.schedule(SubLaneId { tp, number });
            }
        }
    }
}
