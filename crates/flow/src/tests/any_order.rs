use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Copy, Debug)]
enum Input {
    Assigned(i32),
    Record(i32, i64),
    Finished(prop::sample::Index, Outcome),
    Saved(SavedResult),
    Committed(bool),
    Idle(i32),
    Time(u64),
    Revoked(i32),
    Deadline(i32),
    Lost(i32),
}

fn input() -> impl Strategy<Value = Input> {
    let outcome = prop::sample::select(vec![
        Outcome::Done,
        Outcome::Done,
        Outcome::Done,
        Outcome::Skipped,
        Outcome::Environment,
        Outcome::Unknown,
        Outcome::Failed,
        Outcome::Rejected,
        Outcome::Cancelled,
        Outcome::WentBack,
    ]);
    let saved = prop::sample::select(vec![SavedResult::Ok, SavedResult::Ok, SavedResult::Failed]);
    prop_oneof![
        2 => (0..3).prop_map(Input::Assigned),
        8 => (0..3, 0_i64..3).prop_map(|(partition, gap)| Input::Record(partition, gap)),
        8 => (any::<prop::sample::Index>(), outcome).prop_map(|(batch, outcome)| Input::Finished(batch, outcome)),
        3 => saved.prop_map(Input::Saved),
        3 => any::<bool>().prop_map(Input::Committed),
        2 => (0..3).prop_map(Input::Idle),
        4 => (0_u64..2_000).prop_map(Input::Time),
        1 => (0..3).prop_map(Input::Revoked),
        1 => (0..3).prop_map(Input::Deadline),
        1 => (0..3).prop_map(Input::Lost),
    ]
}

/// A reference model of a partition, independent of the scheduler: each fetched record, and whether it is done.
#[derive(Debug, Default)]
struct Model {
    epoch: u64,
    next: i64,
    done: BTreeMap<i64, bool>,
    leaving: bool,
}

struct World {
    driver: TestDriver,
    models: BTreeMap<TopicPartition, Model>,
    running: BTreeMap<BatchId, LogBatch<i64>>,
    saves: Vec<Save>,
    commit: Vec<(TopicPartition, Epoch, NextOffset)>,
    epochs: u64,
    finished: bool,
}

impl World {
    fn new(batch_size: usize, order: Order, shares: bool) -> Self {
        let config = Config { max_running: 2, records_high: 4, records_low: 2, ..Config::default() };
        Self {
            driver: TestDriver { batch_size, order, shares, ..TestDriver::new(config) },
            models: BTreeMap::new(),
            running: BTreeMap::new(),
            saves: Vec::new(),
            commit: Vec::new(),
            epochs: 0,
            finished: false,
        }
    }

    fn apply(&mut self, input: Input) {
        match input {
            Input::Assigned(partition) => {
                if !self.models.contains_key(&tp(partition)) {
                    self.epochs += 1;
                    self.models.insert(tp(partition), Model { epoch: self.epochs, ..Model::default() });
                    self.driver.assign(tp(partition), Epoch(self.epochs), Some(0), 0);
                }
            }
            Input::Record(partition, gap) => {
                let Some(model) = self.models.get_mut(&tp(partition)) else { return };
                let offset = model.next + gap;
                model.next = offset + 1;
                if !model.leaving {
                    model.done.insert(offset, false);
                }
                let epoch = Epoch(model.epoch);
                self.driver.keyed_record_of(tp(partition), epoch, offset, key(offset));
            }
            Input::Finished(index, outcome) => {
                if !self.running.is_empty() {
                    let id = *self.running.keys().nth(index.index(self.running.len())).unwrap();
                    self.finish(id, outcome);
                }
            }
            Input::Saved(result) => {
                let response =
                    |&Save { tp, epoch, watermark, .. }: &Save| Saved { tp, epoch, watermark, result };
                let saved: Vec<_> = self.saves.iter().map(response).collect();
                self.saves.clear();
                if !saved.is_empty() {
                    self.driver.feed(Event::ProgressSaved { saved });
                }
            }
            Input::Committed(ok) => {
                let offsets = std::mem::take(&mut self.commit);
                if !offsets.is_empty() {
                    self.driver.feed(Event::Committed { offsets, ok });
                }
            }
            Input::Idle(partition) => {
                if let Some(Model { epoch, next, .. }) = self.models.get(&tp(partition)) {
                    let (epoch, position) = (Epoch(*epoch), NextOffset(*next));
                    self.driver.feed(Event::Position { tp: tp(partition), epoch, position });
                }
            }
            Input::Time(duration) => self.driver.after(duration),
            Input::Revoked(partition) => {
                if let Some(model) = self.models.get_mut(&tp(partition)) {
                    model.leaving = true;
                    self.driver.feed(Event::Revoke { tps: vec![tp(partition)] });
                }
            }
            Input::Deadline(partition) => {
                self.driver.feed(Event::DrainDeadline { tps: vec![tp(partition)] });
            }
            Input::Lost(partition) => {
                self.models.remove(&tp(partition));
                self.driver.feed(Event::Lost { tps: vec![tp(partition)] });
            }
        }
        self.settle();
    }

    fn finish(&mut self, id: BatchId, outcome: Outcome) {
        let batch = self.running.remove(&id).unwrap();
        for part in batch.parts.iter().filter(|_| matches!(outcome, Outcome::Done | Outcome::Skipped)) {
            if let Some(model) =
                self.models.get_mut(&part.tp).filter(|model| Epoch(model.epoch) == part.epoch)
            {
                model.done.extend(part.offsets().into_iter().map(|offset| (offset, true)));
            }
        }
        self.driver.finish(id, outcome);
    }

    /// Executes the scheduler's actions and checks its invariants.
    fn settle(&mut self) {
        for action in std::mem::take(&mut self.driver.actions) {
            match action {
                Action::Start(batch) => {
                    assert!(self.running.len() < 2, "more batches than permits");
                    assert!(
                        batch.task == TransactionTask::Apply || batch.records().count() == 1,
                        "{batch:?} parks several"
                    );
                    assert!(
                        batch.records().count() <= self.driver.batch_size,
                        "{batch:?} exceeds its batch size"
                    );
                    for part in &batch.parts {
                        let mut others = self.running.values().flat_map(|other| &other.parts);
                        assert!(
                            others.all(|other| (other.tp, other.sub_lane) != (part.tp, part.sub_lane)),
                            "two of a sub-lane"
                        );
                        let offsets = part.offsets();
                        assert!(!offsets.is_empty() && offsets.is_sorted(), "{batch:?}");
                        let unfinished = self.unfinished(part.tp, &offsets);
                        assert!(part.watermark <= unfinished, "{batch:?} claims to be past {unfinished}");
                        assert!(!self.overtakes(part.tp, &offsets), "{batch:?} runs out of order");
                    }
                    self.running.insert(batch.id, batch);
                }
                Action::SaveProgress(saves) => {
                    assert!(self.saves.is_empty(), "two saves at a time");
                    for save in &saves {
                        assert!(save.watermark <= self.unfinished(save.tp, &[]).max(save.acknowledged));
                    }
                    self.saves = saves;
                }
                Action::Commit(offsets) => {
                    assert!(self.commit.is_empty(), "two commits at a time");
                    for &(tp, _, next) in &offsets {
                        assert!(
                            next <= self.unfinished(tp, &[]),
                            "{next} of {tp:?} is past an unfinished record"
                        );
                    }
                    self.commit = offsets;
                }
                Action::Released { tps } => self.models.retain(|tp, _| !tps.contains(tp)),
                Action::Reassign { tp, .. } => {
                    self.models.remove(&tp);
                }
                Action::RetryParked { .. } | Action::Slowed { .. } | Action::BatchMode { .. } => {
                    unreachable!("these handlers have no circuit breaker")
                }
                Action::Finished => self.finished = true,
                Action::Pause { .. } | Action::Resume { .. } | Action::Cancel { .. } => {}
                Action::Stop { reason } => panic!("{reason:?}"),
            }
        }
    }

    fn unfinished(&self, tp: TopicPartition, except: &[i64]) -> NextOffset {
        let model = &self.models[&tp];
        let open = |(offset, done): (&i64, &bool)| (!done && !except.contains(offset)).then_some(*offset);
        NextOffset(model.done.iter().find_map(open).unwrap_or(model.next))
    }

    /// Returns whether a required predecessor of these records is neither done nor among them.
    fn overtakes(&self, tp: TopicPartition, offsets: &[i64]) -> bool {
        let order = self.driver.order;
        let comes_before = |earlier: i64, offset: i64| match order {
            Order::Partition => true,
            Order::Key => key(earlier).is_some() && key(earlier) == key(offset),
            Order::None => false,
        };
        let open = self.models[&tp].done.iter().filter(|(offset, done)| !**done && !offsets.contains(offset));
        open.map(|(offset, _)| *offset)
            .any(|earlier| offsets.iter().any(|&offset| earlier < offset && comes_before(earlier, offset)))
    }

    /// Shuts down gracefully.
    fn end(&mut self) {
        self.driver.feed(Event::Drain);
        self.settle();
        for _ in 0..20 {
            for id in self.running.keys().copied().collect::<Vec<_>>() {
                self.finish(id, Outcome::Done);
                self.settle();
            }
            self.apply(Input::Saved(SavedResult::Ok));
            self.apply(Input::Committed(true));
            self.apply(Input::Time(20_000));
        }
    }
}

/// Two keys share a sub-lane, and some records have none.
fn key(offset: i64) -> Option<u64> {
    [Some(1), Some(17), None, Some(2)][usize::try_from(offset % 4).expect("not negative")]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn no_event_order_skips_a_record_or_leaks_a_partition(
        events in prop::collection::vec(input(), 1..150),
        batch_size in prop::sample::select(vec![1_usize, 3, 100]),
        order in prop::sample::select(vec![Order::Partition, Order::Key, Order::None]),
        shares: bool,
    ) {
        let mut world = World::new(batch_size, order, shares);
        for event in events {
            world.apply(event);
        }
        world.end();
        prop_assert!(world.finished, "{:?}", world.driver.scheduler.snapshot());
        prop_assert!(world.models.is_empty());
    }
}
