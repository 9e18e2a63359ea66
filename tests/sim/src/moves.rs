use handstamp_flow::{BatchId, Event, TopicPartition};

use super::oracle::CheckResult;
use super::process::{Process, Stage};
use super::report::Invariant;
use super::world::{Phase, World};

/// An atomic step of the simulation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Move {
    Produce,
    EndOrphan(usize),
    ArriveStray(usize),
    Assign(TopicPartition),
    Evict(usize),
    Restart(usize),
    Rejoin(usize),
    ResolveStart(usize, TopicPartition),
    Poll(usize, TopicPartition),
    Idle(usize, TopicPartition),
    Reopen(usize, TopicPartition),
    TimeOutDrain(usize, TopicPartition),
    Deliver(usize),
    Report(usize),
    Advance(usize, BatchId),
    CommitOffsets(usize),
    Save(usize),
    Wake(usize),
}

/// Enumerates and executes the possible moves.
impl World {
    pub(super) fn moves(&self) -> Vec<Move> {
        let mut moves = Vec::new();
        if (self.produced.len() as u64) < self.knobs.records {
            moves.push(Move::Produce);
        }
        moves.extend((0..self.orphans.len()).map(Move::EndOrphan));
        moves.extend((0..self.kafka.stray.len()).map(Move::ArriveStray));
        if self.phase != Phase::Shutdown
            && self.processes.iter().any(|process| process.alive && process.member)
        {
            let free = self.kafka.owners.iter().filter(|(_, owner)| owner.is_none());
            moves.extend(free.map(|(&tp, _)| Move::Assign(tp)));
        }
        for (index, process) in self.processes.iter().enumerate() {
            if process.finished {
                // Restart a stopped worker, as if its handler had been fixed.
                if self.phase != Phase::Shutdown {
                    moves.push(Move::Restart(index));
                }
            } else if process.is_running(self.now) {
                self.moves_of(index, process, &mut moves);
            } else if process.member {
                moves.push(Move::Evict(index));
            } else if !process.alive {
                moves.push(Move::Restart(index));
            }
        }
        moves
    }

    fn moves_of(&self, index: usize, process: &Process, moves: &mut Vec<Move>) {
        for (&tp, assignment) in &process.assignments {
            match assignment.revocation {
                Some(revocation) if !revocation.is_overdue && revocation.deadline <= self.now => {
                    moves.push(Move::TimeOutDrain(index, tp));
                }
                Some(_) => {}
                None if assignment.stage != Stage::Fetching => moves.push(Move::ResolveStart(index, tp)),
                None if process.is_rebalancing() => {}
                None => {
                    let log = &self.kafka.logs[&tp];
                    if self.is_stale(index, tp) {
                        moves.push(Move::Reopen(index, tp));
                    }
                    if assignment.position > log.end {
                        continue;
                    }
                    let early = self.phase == Phase::Faults && self.knobs.failure_rates.early_record > 0;
                    let more = log.records.range(assignment.position..).next().is_some();
                    if more && (early || !assignment.paused) {
                        moves.push(Move::Poll(index, tp));
                    } else if !more && assignment.reported_position != Some(log.end) {
                        moves.push(Move::Idle(index, tp));
                    }
                }
            }
        }
        if !process.member && !process.is_rebalancing() {
            moves.push(Move::Rejoin(index));
        }
        if !process.events.is_empty() {
            moves.push(Move::Deliver(index));
        }
        if !process.outcomes.is_empty() {
            moves.push(Move::Report(index));
        }
        moves.extend(process.batches.keys().map(|&batch| Move::Advance(index, batch)));
        if process.commit.is_some() {
            moves.push(Move::CommitOffsets(index));
        }
        if process.save.is_some() {
            moves.push(Move::Save(index));
        }
        if process.scheduler.next_wakeup().is_some_and(|at| at <= self.now) {
            moves.push(Move::Wake(index));
        }
    }

    /// Returns the probability of postponing this move, per mille.
    pub(super) fn delay_rate(&self, chosen: Move) -> u64 {
        let slow = &self.knobs.slow;
        match chosen {
            Move::Advance(..) | Move::Save(_) | Move::EndOrphan(_) => slow.database,
            Move::Poll(..) | Move::Idle(..) => slow.poll,
            Move::Reopen(..) => slow.notice,
            Move::Deliver(_) | Move::Report(_) | Move::Wake(_) => slow.scheduler,
            Move::CommitOffsets(_) | Move::ArriveStray(_) => slow.offsets,
            Move::Assign(_)
            | Move::ResolveStart(..)
            | Move::Evict(_)
            | Move::Restart(_)
            | Move::Rejoin(_) => slow.assignment,
            Move::Produce => slow.producer,
            Move::TimeOutDrain(..) => 0,
        }
    }

    pub(super) fn execute(&mut self, chosen: Move) -> CheckResult {
        match chosen {
            Move::Produce => self.produce(),
            Move::EndOrphan(index) => return self.end_orphan(index),
            Move::ArriveStray(index) => {
                let offsets = self.kafka.stray.swap_remove(index);
                return self.accept(&offsets);
            }
            Move::Assign(tp) => self.assign(tp),
            Move::Evict(index) => self.evict(index),
            Move::Restart(index) => self.restart(index),
            Move::Rejoin(index) => self.rejoin(index),
            Move::ResolveStart(index, tp) => self.resolve_start(index, tp),
            Move::Poll(index, tp) => self.poll(index, tp),
            Move::Idle(index, tp) => self.idle(index, tp),
            Move::Reopen(index, tp) => self.reopen(index, tp),
            Move::TimeOutDrain(index, tp) => self.time_out_drain(index, tp),
            Move::Deliver(index) => {
                if let Some(event) = self.processes[index].events.pop_front() {
                    return self.feed(index, event);
                }
            }
            Move::Report(index) => {
                let outcomes = self.processes[index].outcomes.len();
                let chosen = self.random.index(outcomes);
                let (batch, outcome, report) = self.processes[index].outcomes.swap_remove(chosen);
                return self.feed(index, Event::Finished { batch, outcome, report });
            }
            Move::Advance(index, batch) => return self.advance(index, batch),
            Move::CommitOffsets(index) => return self.commit_offsets(index),
            Move::Save(index) => return self.save(index),
            Move::Wake(index) => {
                self.feed(index, Event::Tick)?;
                if self.processes[index].scheduler.next_wakeup().is_some_and(|at| at <= self.now) {
                    return Err((
                        Invariant::Liveness,
                        format!("p{index} keeps requesting an immediate wakeup"),
                    ));
                }
            }
        }
        Ok(())
    }
}
