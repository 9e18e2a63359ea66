//! Tests the scheduler's guarantees, individually and under arbitrary event orders.

mod any_order;
mod batches;
mod blocked;
mod both;
mod call_guards;
mod chains;
mod collisions;
mod contention;
mod crashes;
mod drains;
mod handovers;
mod jobs;
mod joining;
mod offsets;
mod outages;
mod pauses;
mod pressure;
mod queues;
mod relay;
mod relay_model;
mod relay_round_robin;
mod relay_unanswered;
mod retries;
mod sharing;
mod stalls;
mod sub_lanes;
mod transactions;
mod versions;

use super::*;

/// A test driver: a scheduler and the actions that the test has not consumed yet.
struct TestDriver {
    scheduler: LogScheduler<i64>,
    now: Millis,
    actions: Vec<Action<i64>>,
    /// The maximum batch size for subsequently assigned partitions.
    batch_size: usize,
    /// Which records of a partition run sequentially.
    order: Order,
    /// What to do with a record that fails permanently.
    on_failure: OnFailure,
    park_limit: Option<u32>,
    attempts: u32,
    circuit_breaker: bool,
    /// The handler time that batches report.
    handlers: Millis,
    /// Whether to park a record whose handler call repeatedly hits database failures.
    parks_stuck: bool,
    /// The crash-loop state of the progress rows.
    restarts: Restarts,
    shares: bool,
}

/// Most tests have one part per batch.
impl std::ops::Deref for LogBatch<i64> {
    type Target = BatchPart<i64>;

    fn deref(&self) -> &BatchPart<i64> {
        assert_eq!(self.parts.len(), 1, "the batch is shared");
        &self.parts[0]
    }
}

impl BatchPart<i64> {
    fn offsets(&self) -> Vec<i64> {
        self.records.iter().map(|record| record.offset.0).collect()
    }
}

const TP: TopicPartition = TopicPartition { topic: 0, partition: 0 };
const EPOCH: Epoch = Epoch(1);

fn tp(partition: i32) -> TopicPartition {
    TopicPartition { topic: 0, partition }
}

impl TestDriver {
    fn new(config: Config) -> Self {
        Self {
            scheduler: LogScheduler::new(config),
            now: Millis(0),
            actions: Vec::new(),
            batch_size: 1,
            order: Order::Partition,
            on_failure: OnFailure::Park,
            park_limit: None,
            attempts: 2,
            circuit_breaker: false,
            handlers: Millis(0),
            parks_stuck: false,
            restarts: Restarts::default(),
            shares: false,
        }
    }

    /// Sets up one partition at offset 0, with the initial offset commit acknowledged.
    fn assigned() -> Self {
        let mut driver = Self::new(Config::default());
        driver.assign(TP, EPOCH, Some(0), 0);
        driver.complete_commit(true);
        driver
    }

    fn feed(&mut self, event: Event<i64>) {
        self.scheduler.step(self.now, event, &mut self.actions);
    }

    fn assign(&mut self, tp: TopicPartition, epoch: Epoch, start: Option<i64>, row: i64) {
        let Self { batch_size, order, on_failure, park_limit, parks_stuck, restarts, .. } = *self;
        let (acknowledged, attempts) = (NextOffset(row), self.attempts);
        let lane = LaneStart {
            acknowledged,
            order,
            attempts,
            on_failure,
            park_limit,
            circuit_breaker: self.circuit_breaker,
            retries_parked: true,
            batch_size,
            shares: self.shares,
            parks_stuck,
            restarts,
        };
        self.feed(Event::Assigned { tp, epoch, start: start.map(NextOffset), lane });
    }

    fn record(&mut self, offset: i64) {
        self.record_of(TP, EPOCH, offset);
    }

    fn record_of(&mut self, tp: TopicPartition, epoch: Epoch, offset: i64) {
        self.keyed_record_of(tp, epoch, offset, None);
    }

    fn keyed_record_of(&mut self, tp: TopicPartition, epoch: Epoch, offset: i64, key: Option<u64>) {
        let (key, handle) = (key.map(OrderKey), offset);
        self.feed(Event::Record { tp, epoch, offset: Offset(offset), key, bytes: 10, handle });
    }

    fn finish(&mut self, batch: BatchId, outcome: Outcome) {
        self.finish_as(batch, outcome, BatchReport::default());
    }

    fn finish_as(&mut self, batch: BatchId, outcome: Outcome, report: BatchReport) {
        self.feed(Event::Finished {
            batch,
            outcome,
            report: BatchReport { handlers: self.handlers, ..report },
        });
    }

    /// Advances the clock to the next wake-up, and returns the elapsed time.
    fn sleep(&mut self) -> Millis {
        let before = self.now;
        self.now = self.scheduler.next_wakeup().expect("something is due");
        self.feed(Event::Tick);
        Millis(self.now.0 - before.0)
    }

    fn after(&mut self, duration: u64) {
        self.now = self.now + Millis(duration);
        self.feed(Event::Tick);
    }

    fn taken<T>(&mut self, pick: impl Fn(&Action<i64>) -> Option<T>) -> Vec<T> {
        let found = self.actions.iter().filter_map(&pick).collect();
        self.actions.retain(|action| pick(action).is_none());
        found
    }

    fn started(&mut self) -> Vec<LogBatch<i64>> {
        self.taken(|action| match action {
            Action::Start(batch) => Some(batch.clone()),
            _ => None,
        })
    }

    fn start(&mut self) -> LogBatch<i64> {
        self.started().pop().expect("a batch was started")
    }

    fn commits(&mut self) -> Vec<Vec<(TopicPartition, Epoch, NextOffset)>> {
        self.taken(|action| match action {
            Action::Commit(offsets) => Some(offsets.clone()),
            _ => None,
        })
    }

    /// Responds to the pending commit, and returns its offset.
    fn complete_commit(&mut self, ok: bool) -> i64 {
        let offsets = self.commits().pop().expect("a commit was requested");
        let (.., next) = offsets[0];
        self.feed(Event::Committed { offsets, ok });
        next.0
    }

    /// Responds to the pending save, and returns the request.
    fn complete_save(&mut self, result: SavedResult) -> Save {
        let saves = self.taken(|action| match action {
            Action::SaveProgress(saves) => Some(saves.clone()),
            _ => None,
        });
        let saves = saves.into_iter().next().expect("a save was requested");
        let response = |save: &Save| {
            let Save { tp, epoch, watermark, .. } = *save;
            Saved { tp, epoch, watermark, result }
        };
        self.feed(Event::ProgressSaved { saved: saves.iter().map(response).collect() });
        saves.into_iter().next().expect("a save has a lane")
    }

    fn has_save_request(&self) -> bool {
        self.actions.iter().any(|action| matches!(action, Action::SaveProgress(_)))
    }

    fn has(&self, action: &Action<i64>) -> bool {
        self.actions.contains(action)
    }
}
