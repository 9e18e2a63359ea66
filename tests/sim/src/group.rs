use handstamp_flow::start::{self, First, Place, Progress, StartOffset};
use handstamp_flow::{
    Event, LaneStart, Millis, NextOffset, Offset, Offsets, OnFailure, OrderKey, OutOfOrderOffsets, Restarts,
    Save, Saved, SavedResult, TopicPartition,
};

use super::database::Tracking;
use super::kafka::{self, Commit, Kind, Record};
use super::knobs::Knobs;
use super::oracle::CheckResult;
use super::process::{Revocation, Stage};
use super::world::World;

/// The Kafka keys of consecutive records. Some keys share a sub-lane, and some records have none.
const KEYS: [Option<u64>; 16] = [
    Some(1),
    Some(1),
    Some(2),
    None,
    Some(17),
    Some(2),
    Some(1),
    Some(3),
    Some(4),
    None,
    Some(18),
    Some(1),
    Some(5),
    Some(3),
    Some(2),
    Some(17),
];

/// The consumer group: partition assignment, fetching and offset commits.
impl World {
    pub(super) fn produce(&mut self) {
        let tps: Vec<_> = self.kafka.logs.keys().copied().collect();
        let tp = self.random.pick(&tps);
        let rates = self.knobs.record_rates;
        let is_duplicate = self.random.chance(rates.duplicate) && !self.produced.is_empty();
        let record = if is_duplicate {
            let earlier = self.random.index(self.produced.len());
            let (original, record) = self.produced[earlier];
            // Each topic has its own consumers, so an event from another topic would not be a duplicate.
            let known = original.topic == tp.topic && !self.retired.contains(&record.id);
            if known { self.republish(record) } else { self.new_record() }
        } else {
            self.new_record()
        };
        let record = Record { topic: self.kafka.topic(tp), ..record };
        let gap = if self.random.chance(rates.gap) { self.random.between(1, 3) } else { 0 };
        let marker = u64::from(self.random.chance(rates.gap));
        let log = self.kafka.logs.get_mut(&tp).expect("one of the logs");
        let offset = log.end + gap.cast_signed();
        log.records.insert(offset, record);
        log.end = offset + 1 + marker.cast_signed();
        self.produced.push((tp, record));
        self.trace(|_| format!("produced {tp:?}@{offset} {record:?}"));
    }

    /// Republishes a record, with a changed payload about one time in five. It draws no random number, which keeps the
    /// regression seeds valid.
    fn republish(&self, record: Record) -> Record {
        let is_changed =
            self.produced.len().is_multiple_of(5) && matches!(record.kind, Kind::Plain | Kind::Flaky);
        Record { payload: record.payload + i64::from(is_changed), ..record }
    }

    fn new_record(&mut self) -> Record {
        let rates = self.knobs.record_rates;
        let kinds = [
            (rates.tombstone, Kind::Tombstone),
            (rates.poison, Kind::Poison),
            (rates.rejected, Kind::Rejected),
            (rates.flaky, Kind::Flaky),
            (rates.unreadable, Kind::Keyless),
            (rates.unreadable, Kind::Garbled),
            (rates.unreadable, Kind::KeptTombstone),
            (rates.swallows_error, Kind::SwallowsError),
            (rates.ends_transaction, Kind::Committing),
            (rates.ends_transaction, Kind::RollingBack),
        ];
        let kind = kinds.into_iter().find(|&(rate, _)| self.random.chance(rate));
        let id = self.produced.len() as u64;
        let key = KEYS[self.produced.len() * 7 % KEYS.len()];
        let is_lethal = self.knobs.lethal && id % 50 == 9;
        let plain = if is_lethal { Kind::Lethal } else { Kind::Plain };
        Record { id, key, topic: 0, kind: kind.map_or(plain, |(_, kind)| kind), payload: 0 }
    }

    /// Assigns an unowned partition to a random member.
    pub(super) fn assign(&mut self, tp: TopicPartition) {
        let members =
            self.processes.iter().enumerate().filter(|(_, process)| process.member && process.alive);
        let members: Vec<_> = members.map(|(index, _)| index).collect();
        let index = self.random.pick(&members);
        // A member receives no new partitions during a rebalance.
        let process = &mut self.processes[index];
        if !process.assignments.contains_key(&tp) && !process.is_rebalancing() {
            self.kafka.owners.insert(tp, Some(index));
            process.assign(tp);
            self.trace(|_| format!("{tp:?} is assigned to p{index}"));
        }
    }

    pub(super) fn evict(&mut self, index: usize) {
        self.trace(|_| format!("p{index} is evicted from the group"));
        self.interrupted(index);
        self.kafka.evict(index);
        self.processes[index].member = false;
    }

    /// Makes an evicted process report its partitions as lost and rejoin the group.
    pub(super) fn rejoin(&mut self, index: usize) {
        let process = &mut self.processes[index];
        process.member = true;
        let tps = std::mem::take(&mut process.assignments).into_keys().collect();
        process.events.push_back(Event::Lost { tps });
    }

    /// Revokes a partition from its owner.
    pub(super) fn revoke(&mut self, tp: TopicPartition) {
        let Some(index) = self.kafka.owners[&tp] else { return };
        let deadline = self.now + self.knobs.drain;
        let process = &mut self.processes[index];
        let Some(assignment) = process.assignments.get_mut(&tp) else { return };
        if process.member && assignment.revocation.is_none() {
            assignment.revocation = Some(Revocation { deadline, is_overdue: false });
            process.events.push_back(Event::Revoke { tps: vec![tp] });
            self.interrupted(index);
            self.report.revocations += 1;
            self.trace(|_| format!("{tp:?} is revoked from p{index}"));
        }
    }

    pub(super) fn time_out_drain(&mut self, index: usize, tp: TopicPartition) {
        let process = &mut self.processes[index];
        if let Some(revocation) = process.assignments.get_mut(&tp).and_then(|at| at.revocation.as_mut()) {
            revocation.is_overdue = true;
            process.events.push_back(Event::DrainDeadline { tps: vec![tp] });
            self.report.drains_cut += 1;
        }
    }

    /// Resolves a partition's start offset. The first call reads Kafka's offset, and a later one the progress rows.
    pub(super) fn resolve_start(&mut self, index: usize, tp: TopicPartition) {
        let Some(assignment) = self.processes[index].assignments.get_mut(&tp) else { return };
        let Stage::OffsetRead(committed) = assignment.stage else {
            assignment.stage = Stage::OffsetRead(self.kafka.committed.get(&tp).copied());
            return;
        };
        if self.database.down_until > self.now {
            return;
        }
        let epoch = assignment.epoch;
        let topic = self.kafka.topic(tp);
        let state = &self.database.state;
        let progress = Progress {
            consumer: "consumer",
            row: state.start_row(tp),
            known: state.has_progress(tp),
            first: First::Beginning,
        };
        let place = Place { topic: "topic".to_owned(), partition: tp.partition };
        let decided = start::decide(&place, committed, &kafka::identity(topic), &progress);
        let Ok(start) = decided else {
            // Simulate an operator running `handstamp progress reset --to-start`.
            self.report.refused_starts += 1;
            if let Some(assignment) = self.processes[index].assignments.get_mut(&tp) {
                assignment.stage = Stage::Unresolved;
            }
            self.database.reset(tp, topic, NextOffset(0));
            return;
        };
        let start = match start.offset {
            StartOffset::At(next) => Some(next),
            StartOffset::Beginning | StartOffset::End => None,
        };
        let mut row = self.database.ensure_row(tp, topic);
        // Without lethal records, crash isolation would only suppress the concurrency under test.
        if self.knobs.lethal && row.next.0 < self.kafka.logs[&tp].end {
            let me = self.processes[index].id;
            let is_handled = row.handled_by.is_some_and(|process| process != me);
            let end = NextOffset(self.kafka.logs[&tp].end);
            let reach = Restarts::reach(row.next, end, self.knobs.order, self.knobs.batch_size);
            row.restarts = Restarts { is_handled, ..row.restarts }.with_start(row.next, reach);
            self.database.save_restarts(tp, Some(row.tracked), row.restarts, me);
        }
        let Knobs { order, attempts, batch_size, .. } = self.knobs;
        let lane = LaneStart {
            acknowledged: row.next,
            order,
            attempts,
            on_failure: OnFailure::Park,
            park_limit: None,
            batch_size,
            shares: true,
            parks_stuck: false,
            circuit_breaker: false,
            retries_parked: true,
            restarts: row.restarts,
        };
        let process = &mut self.processes[index];
        process.rows.insert((tp, epoch), row.tracked);
        process.events.push_back(Event::Assigned { tp, epoch, start, lane });
        if let Some(assignment) = process.assignments.get_mut(&tp) {
            assignment.stage = Stage::Fetching;
            assignment.position = start.map_or(0, |next| next.0);
        }
        self.trace(|_| format!("p{index} reads {tp:?} from {start:?} in {epoch:?}"));
        if start < Some(row.passed) && row.passed.0 > 0 {
            self.recreate_under_reread(tp.topic);
        }
    }

    pub(super) fn poll(&mut self, index: usize, tp: TopicPartition) {
        let process = &mut self.processes[index];
        let Some(assignment) = process.assignments.get_mut(&tp) else { return };
        if assignment.paused && !self.random.chance(self.knobs.failure_rates.early_record) {
            return;
        }
        let next = self.kafka.logs[&tp].records.range(assignment.position..).next();
        let Some((&offset, &handle)) = next else { return };
        assignment.position = offset + 1;
        let epoch = assignment.epoch;
        let key = handle.key.map(OrderKey);
        process.events.push_back(Event::Record { tp, epoch, offset: Offset(offset), key, bytes: 10, handle });
        self.report.deliveries += 1;
    }

    /// Simulates an empty poll, which moves the position past any trailing transaction markers.
    pub(super) fn idle(&mut self, index: usize, tp: TopicPartition) {
        let end = self.kafka.logs[&tp].end;
        let process = &mut self.processes[index];
        if let Some(assignment) = process.assignments.get_mut(&tp) {
            assignment.position = end;
            assignment.reported_position = Some(end);
            let (epoch, position) = (assignment.epoch, NextOffset(end));
            process.events.push_back(Event::Position { tp, epoch, position });
        }
    }

    pub(super) fn commit_offsets(&mut self, index: usize) -> CheckResult {
        let Some(offsets) = self.processes[index].commit.take() else { return Ok(()) };
        let quiet = self.is_quiet();
        let failure_rates = self.knobs.failure_rates;
        let process = &self.processes[index];
        let plain: Vec<_> =
            offsets.iter().map(|&(tp, epoch, next)| process.commit_of(tp, epoch, next)).collect();
        let late = !quiet && self.random.chance(failure_rates.offset_commit_late);
        let failed = !quiet && self.random.chance(failure_rates.offset_commit_failed);
        let mut ok = self.processes[index].member;
        if late {
            self.kafka.stray.push(plain);
            ok = false;
        } else if failed {
            // Half of the commits that report a failure still reach the broker.
            if ok && self.random.chance(500) {
                self.accept(&plain)?;
            }
            ok = false;
        } else if ok {
            self.accept(&plain)?;
        }
        self.report.offset_commits += u64::from(ok);
        self.report.offset_commits_failed += u64::from(!ok);
        self.feed(index, Event::Committed { offsets, ok })
    }

    /// Stores committed offsets. Kafka accepts them from any member, for any partition.
    pub(super) fn accept(&mut self, offsets: &[Commit]) -> CheckResult {
        for &Commit { tp, next, topic } in offsets {
            // Kafka cannot detect a commit meant for a deleted topic. The next start refuses to trust it.
            let foreign = topic.is_some_and(|topic| topic != self.kafka.topic(tp));
            if !foreign {
                self.oracle.offset_committed(&self.kafka, &self.database.state, tp, next)?;
            }
            let before = self.kafka.committed.insert(tp, next);
            self.report.offsets_moved_back += u64::from(before > Some(next));
            self.trace(|_| format!("Kafka has {next} for {tp:?}"));
        }
        Ok(())
    }

    pub(super) fn save(&mut self, index: usize) -> CheckResult {
        let Some(saves) = self.processes[index].save.take() else { return Ok(()) };
        let down = self.database.down_until > self.now;
        let fails = |world: &mut Self| {
            down || (!world.is_quiet() && world.random.chance(world.knobs.failure_rates.save_failed))
        };
        let mut results = Vec::new();
        for save in saves {
            let tracking = Tracking {
                tp: save.tp,
                tracked: self.processes[index].tracked(save.tp, save.epoch),
                watermark: save.watermark,
                acknowledged: save.acknowledged,
                ahead: OutOfOrderOffsets { relied: save.relied.clone(), added: Offsets::default() },
                ceiling: None,
                applied: Offsets::default(),
            };
            let before = fails(self);
            let result = if before { None } else { self.database.save(&tracking) };
            if result == Some(SavedResult::Ok) {
                let row = self.database.state.progress[&save.tp].clone();
                self.oracle.row_moved(&self.kafka, &self.database.state, save.tp, &row)?;
            }
            // Some saves succeed but report a failure.
            let result = result.filter(|_| !fails(self)).unwrap_or(SavedResult::Failed);
            let Save { tp, epoch, watermark, .. } = save;
            results.push(Saved { tp, epoch, watermark, result });
        }
        self.feed(index, Event::ProgressSaved { saved: results })
    }

    pub(super) fn freeze(&mut self, index: usize) {
        let ticks = self.random.between(1, 200);
        self.processes[index].frozen_until = self.now + Millis(ticks * self.knobs.tick);
    }
}
