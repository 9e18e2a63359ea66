use super::LogScheduler;
use super::running::Running;
use super::sharing::SHARED_TIMEOUT;
use crate::handler::retry::RetryState;
use crate::log::partition::Partition;
use crate::log::sub_lane::BatchLimits;
use crate::{Action, BatchId, BatchMode, Millis, SubLaneId, TopicPartition};

/// Dispatch: moves sub-lanes from back-off to the ready queue, and starts their batches.
impl<R: Clone> LogScheduler<R> {
    /// Ends the back-offs that are due.
    pub(crate) fn wake(&mut self) {
        while let Some(&(at, sub_lane)) = self.waiting.first()
            && at <= self.now
        {
            self.waiting.pop_first();
            if let Some(partition) = self.partitions.get_mut(&sub_lane.tp) {
                partition.lane.wake(sub_lane.number);
            }
            self.schedule(sub_lane);
        }
    }

    /// Queues a sub-lane if it has work, and returns whether it was queued.
    pub(crate) fn schedule(&mut self, sub_lane: SubLaneId) -> bool {
        let SubLaneId { tp, number } = sub_lane;
        let partition = self.partitions.get_mut(&tp).filter(|partition| partition.is_open());
        let is_ready = partition.is_some_and(|partition| partition.lane.mark_ready(number));
        if is_ready {
            self.ready.push(sub_lane);
        }
        is_ready
    }

    /// Requeues a sub-lane that was waiting for a batch from an earlier epoch.
    pub(crate) fn requeue(&mut self, sub_lane: SubLaneId) {
        let SubLaneId { tp, number } = sub_lane;
        if self.partitions.get(&tp).is_some_and(|partition| partition.lane.is_ready(number))
            && !self.ready.of(tp).any(|queued| queued == sub_lane)
        {
            self.ready.push(sub_lane);
        }
    }

    /// Removes a partition's sub-lanes from every queue.
    pub(crate) fn dequeue(&mut self, tp: TopicPartition) {
        self.ready.remove(tp);
        self.retries.retain(|sub_lane| sub_lane.tp != tp);
        for handler in self.handlers.values_mut() {
            handler.policy.withdraw(|(sub_lane, _)| sub_lane.tp == tp);
            handler.deferred.retain(|sub_lane| sub_lane.tp != tp);
        }
        self.waiting.retain(|(_, sub_lane)| sub_lane.tp != tp);
    }

    /// Returns whether batches run one at a time, so that another crash can be attributed to a single record.
    pub(crate) fn is_isolating(&self) -> bool {
        self.now < self.isolating_until
    }

    /// Returns until when no batch starts, because it is too early for a suspect's last try. A lane stores only one crash
    /// count, so a second crashing record that ran meanwhile would erase it.
    pub(crate) fn probation_end(&self) -> Option<Millis> {
        let partitions = self.is_isolating().then(|| self.partitions.values())?;
        partitions.filter_map(|partition| partition.lane.probation_end()).find(|until| self.now < *until)
    }

    /// Ends crash isolation once no handler that can run has a suspect record.
    pub(crate) fn end_isolation(&mut self) {
        let is_clear =
            |partition: &Partition<R>| !partition.has_suspect() || self.is_handler_paused(partition.tp);
        if self.is_isolating() && self.partitions.values().all(is_clear) {
            self.isolating_until = self.now;
        }
    }

    /// Removes the retry that may take a free slot. One that waits for a running batch keeps its place and a slot, or it
    /// might never find both free.
    fn next_retry(&mut self) -> Option<SubLaneId> {
        let occupants = self.retries.iter().map(|retry| self.blocking_batch(retry.tp));
        let index = occupants.clone().position(|batch| batch.is_none())?;
        let slots = &self.retry_slots;
        // One that waits for another retry inherits its slot.
        let is_reserved = occupants.take(index).flatten().any(|batch| !slots.has(batch));
        let is_admitted =
            if is_reserved { slots.has_two_free() } else { slots.admit(self.now, !self.ready.is_empty()) };
        is_admitted.then(|| self.retries.remove(index))?
    }

    /// Returns whether a lane's sub-lanes run one at a time. They then keep their turns, because each wait is a whole transaction.
    pub(super) fn takes_turns(&self, tp: TopicPartition) -> bool {
        self.handlers
            .get(&tp.topic)
            .is_some_and(|handler| handler.uses_snapshot || handler.policy.mode() == BatchMode::Turns)
    }

    /// Removes the sub-lane that gets the next slot, and returns it with the failures of its first record.
    fn next_ready(&mut self, may_run: impl Fn(TopicPartition) -> bool) -> Option<(SubLaneId, RetryState)> {
        loop {
            let admitted = self.next_retry();
            let sub_lane @ SubLaneId { tp, number } =
                admitted.or_else(|| self.take_claimed()).or_else(|| {
                    let tp =
                        self.ready.lanes().find(|tp| may_run(*tp) && self.blocking_batch(*tp).is_none())?;
                    // Sub-lanes that drift apart leave many gaps in the progress row, which every transaction must write.
                    let lane = self.partitions.get(&tp).map(|partition| &partition.lane);
                    let lane = lane.filter(|lane| lane.runs_singly() && !self.takes_turns(tp));
                    let is_announced = |number| self.chains.is_announced(self.now, SubLaneId { tp, number });
                    let (number, _) = self.ready.lowest(tp, |number| lane?.head(number), is_announced)?;
                    self.ready.remove_one(SubLaneId { tp, number })
                })?;
            let retry = self
                .partitions
                .get(&tp)
                .and_then(|partition| partition.lane.retry(number))
                .unwrap_or_default();
            if admitted.is_some() || !retry.is_retry() {
                return Some((sub_lane, retry));
            }
            self.retries.push_back(sub_lane);
        }
    }

    /// Starts batches for ready sub-lanes, up to the concurrency limit.
    pub(crate) fn dispatch(&mut self, actions: &mut Vec<Action<R>>) {
        if self.probation_end().is_some() {
            return;
        }
        let now = self.now;
        let alone = self.is_isolating();
        let max_batches = if alone { 1 } else { self.config.max_running.max(1) };
        let (mut lingering, first_action) = (None, actions.len());
        while self.batches.len() < max_batches {
            let waits = lingering.get_or_insert_with(|| self.lingering_handlers());
            let Some((sub_lane, retry)) = self.next_ready(|tp| !waits.contains_key(&tp.topic)) else {
                break;
            };
            if self.busy.contains(&sub_lane) || self.resuming.contains(&sub_lane.tp) {
                continue;
            }
            if !self.admit(sub_lane, retry) {
                continue;
            }
            let policy = &self.handler(sub_lane.tp.topic).policy;
            let mode = policy.mode();
            let coordination = policy.coordination();
            let allows_several = policy.allows_several() && !alone;
            let mut limits = BatchLimits {
                records: if allows_several { usize::MAX } else { 1 },
                bytes: self.config.batch_bytes,
                alone,
            };
            let shared_limit =
                self.shared_limit(sub_lane).filter(|_| allows_several && mode == BatchMode::Parallel);
            let free = max_batches - self.batches.len();
            let joined = shared_limit.map_or_else(Vec::new, |limit| self.take_joining(sub_lane, limit, free));
            let id = BatchId(self.next_batch);
            let Some(partition) = self.partitions.get_mut(&sub_lane.tp) else { continue };
            let Some(mut batch) = partition.start(sub_lane.number, joined, id, &mut limits, coordination)
            else {
                // No batch will write the progress row, so schedule a save.
                self.saves.touch(sub_lane.tp);
                continue;
            };
            if let Some(limit) = shared_limit {
                self.add_parts(&mut batch, limit, limits, free);
            }
            if retry.is_retry() {
                self.retry_slots.started(id);
            }
            self.next_batch += 1;
            let running = Running::new(&batch, self.now + SHARED_TIMEOUT);
            self.busy.extend(running.sub_lanes());
            self.batches.insert(id, running);
            self.handler(sub_lane.tp.topic).policy.started(now, id);
            actions.push(Action::Start(batch));
            lingering = None;
        }
        if !alone {
            self.announce(&mut actions[first_action..]);
        }
        if max_batches > 1 {
            self.limit_serial_batches();
        }
    }
}
