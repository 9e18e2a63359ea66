use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;

use super::completion::{Completion, OpenLane, ProgressRow, ResolvedStarts, StartOutcome};
use super::handlers::Handlers;
use super::log_check::{FreshRanges, LogCheck, RowStatus};
use super::ownership::Ticket;
use super::start_error::StartError;
use super::switch::GroupOffsets;
use handstamp_flow::OutOfRange;
use handstamp_flow::start::{self, Identity, Place, Refusal};
use handstamp_flow::truncation::LogRange;
use handstamp_flow::{Crashed, LaneStart, NextOffset, Order, Restarts, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::api::handler::{OnOutOfRange, StartAt};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::consumers::pending;
use handstamp_inbox::consumers::progress::{self, Progress, RestartUpdate, TrackedPartition};
use handstamp_inbox::waiting::transitions;
use handstamp_kafka::{Broker, Committed, Kafka, LogRanges, Sampler, Topics};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Resolves start offsets by applying the rules of the `flow` crate to the state of Kafka and the database.
pub(super) struct StartResolver<DB: Store> {
    pub(super) topics: Topics,
    pub(super) handlers: Arc<Handlers<DB>>,
    pub(super) pool: Pool<DB>,
    pub(super) broker: Broker,
    pub(super) kafka: Kafka,
    pub(super) group: Arc<str>,
    /// The crash history that this process last wrote, by partition.
    pub(super) counted: Mutex<BTreeMap<TopicPartition, Restarts>>,
}

/// The state read from Kafka and the database for one attempt.
pub(super) struct StartState {
    cluster: Arc<str>,
    /// Topic ids, indexed by topic.
    ids: Vec<Result<Uuid, StartError>>,
    committed: BTreeMap<TopicPartition, Committed>,
    /// Indexed by topic.
    pub(super) rows: BTreeMap<u16, Vec<Progress>>,
    /// Partitions whose new records would overtake messages that this consumer stored while it had `mode = stored`.
    draining: BTreeSet<TopicPartition>,
    /// The offsets of each handler's predecessor, indexed as `rows`.
    pub(super) followed: BTreeMap<u16, GroupOffsets>,
    /// Why a topic's handler cannot take over from another consumer.
    pub(super) halted: BTreeMap<u16, String>,
}

impl<DB: Store> StartResolver<DB> {
    /// Retries with backoff until every partition is resolved or the ticket is cancelled.
    pub(super) async fn run(
        &self,
        mut tps: Vec<TopicPartition>,
        ticket: Ticket,
        completion_sender: UnboundedSender<Completion>,
    ) {
        let mut delay = FIRST_RETRY_DELAY;
        while ticket.is_wanted() {
            let mut rewound = Vec::new();
            let (outcomes, error) = self.resolve(&mut tps, &mut rewound).await;
            let opened = ResolvedStarts { ticket: ticket.clone(), outcomes, error, rewound };
            if completion_sender.send(Completion::Resolved(opened)).is_err() || tps.is_empty() {
                break;
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Makes one attempt to resolve each partition. Those that fail stay in `tps` for a retry and do not block the
    /// others. Returns the results and the first error.
    async fn resolve(
        &self,
        tps: &mut Vec<TopicPartition>,
        rewound: &mut Vec<(TopicPartition, String)>,
    ) -> (Vec<(TopicPartition, StartOutcome)>, Option<StartError>) {
        let mut read = match self.read_with_first_rows(tps).await {
            Ok(read) => read,
            Err(error) => return (Vec::new(), Some(error)),
        };
        let (mut outcomes, mut unresolved, mut reason) = (Vec::new(), Vec::new(), None);
        let (check, mut logs) = (self.log_check(), FreshRanges::new(&self.broker));
        for (index, &tp) in tps.iter().enumerate() {
            match self.decide(tp, &mut read, logs.of(&tps[index..]).await, &check, rewound).await {
                Ok(decided) => outcomes.push((tp, decided)),
                Err(error) => {
                    unresolved.push(tp);
                    reason.get_or_insert(error);
                }
            }
        }
        *tps = unresolved;
        self.count_starts(&outcomes).await;
        (outcomes, reason)
    }

    /// Records these starts, so that the next owner can detect a crash loop.
    async fn count_starts(&self, outcomes: &[(TopicPartition, StartOutcome)]) {
        let lanes = outcomes.iter().filter_map(|(_, outcome)| match outcome {
            StartOutcome::Start { lane, .. } => Some(lane),
            StartOutcome::Halted(_) => None,
        });
        let rows = lanes.filter(|lane| lane.has_backlog).map(|lane| RestartUpdate {
            consumer: lane.row.consumer,
            partition: Arc::clone(&lane.row.partition),
            restarts: lane.start.restarts,
        });
        if let Err(error) = progress::save_restarts(&self.pool, &rows.collect::<Vec<_>>()).await {
            tracing::debug!(%error, "failed to update the restart count");
        }
    }

    pub(super) async fn read_with_first_rows(
        &self,
        tps: &[TopicPartition],
    ) -> Result<StartState, StartError> {
        let mut read = self.read(tps).await?;
        self.adopt_topic_ids(&mut read).await?;
        self.take_over(&mut read).await?;
        for topic in read.rows.keys().copied().collect::<Vec<_>>() {
            if read.rows_of(topic).is_empty() && !read.halted.contains_key(&topic) {
                self.create_first_rows(topic, &mut read).await?;
            }
        }
        Ok(read)
    }

    async fn read(&self, tps: &[TopicPartition]) -> Result<StartState, StartError> {
        let cluster = self.broker.cluster_id().await?.into();
        let mut ids = Vec::new();
        for (id, topic) in self.broker.topic_ids().await?.into_iter().zip(self.topics.names()) {
            ids.push(
                id.map_err(|code| StartError::TopicId { topic: topic.to_owned(), cause: code.to_string() }),
            );
        }
        let committed = self.broker.committed(tps.to_vec()).await?.into_iter().collect_map();
        let (mut rows, mut draining) = (BTreeMap::new(), BTreeSet::new());
        for &tp in tps {
            let Entry::Vacant(entry) = rows.entry(tp.topic) else { continue };
            let (consumer, id, topic) =
                (self.handlers.consumer(tp.topic), self.handlers.id(tp.topic), self.topics.name(tp));
            entry.insert(progress::read(&self.pool, id, topic).await?);
            if consumer.options().order == Order::None {
                continue;
            }
            if consumer.options().workers.is_none() {
                let stored = pending::stored_partitions(&self.pool, id, topic).await?;
                draining.extend(stored.into_iter().map(|partition| TopicPartition { partition, ..tp }));
            }
            transitions::hold_retries(&self.pool, id).await?;
            let is_scattered = tps.iter().any(|other| other.topic == tp.topic && other.partition > 0)
                || self.broker.partitions(tp.topic).await?.len() > 1;
            consumer.set_scattered(topic, is_scattered);
        }
        let (followed, halted) = Default::default();
        Ok(StartState { cluster, ids, committed, rows, draining, followed, halted })
    }

    /// Stores the ids that topics have gained through a broker upgrade.
    async fn adopt_topic_ids(&self, read: &mut StartState) -> Result<(), StartError> {
        for (&topic, rows) in &mut read.rows {
            if let Some(&Ok(topic_id)) = read.ids.get(usize::from(topic))
                && !topic_id.is_nil()
                && let Some(row) = rows.iter().find(|row| {
                    row.partition.topic_id.is_nil()
                        && (row.partition.cluster == read.cluster || row.partition.cluster.is_empty())
                })
            {
                let (id, identified) =
                    (self.handlers.id(topic), TrackedPartition { topic_id, ..row.partition.clone() });
                progress::adopt_topic_id(&self.pool, id, &identified).await?;
                *rows = progress::read(&self.pool, id, &identified.topic).await?;
            }
        }
        Ok(())
    }

    /// Creates the progress rows of a handler that is new to a topic, for all of its partitions at once.
    ///
    /// With `start_at = latest`, every partition then starts at the same moment, whichever worker reads it. It also
    /// keeps a partition that is opened later from being mistaken for a newly added one.
    async fn create_first_rows(&self, topic: u16, read: &mut StartState) -> Result<(), StartError> {
        // Skip the topic for now if its id lookup failed.
        let Ok(actual) = read.identity(topic) else { return Ok(()) };
        let partitions = self.broker.partitions(topic).await?;
        // With `start_at = earliest`, the start does not depend on timing, so an unreachable partition can be skipped
        // instead of blocking the others.
        let skips_unreachable = self.handlers.consumer(topic).options().start_at == StartAt::Earliest;
        let offsets = self.broker.committed(partitions.clone()).await?;
        let (logs, mut rows) = (self.broker.log_ranges(partitions).await, Vec::new());
        for (tp, committed) in offsets {
            let committed = match committed {
                Ok(committed) => committed.map(NextOffset),
                Err(_) if skips_unreachable => continue,
                Err(error) => return Err(error.into()),
            };
            // A halted partition gets no row until an operator intervenes.
            let Ok(start) = start::decide(&self.place(tp), committed, &actual, &self.progress_of(tp, read))
            else {
                continue;
            };
            let LogRange { low, high, .. } = match logs.of(tp) {
                Ok(range) => range,
                Err(_) if skips_unreachable => continue,
                Err(error) => return Err(error.into()),
            };
            rows.push((
                self.handlers.id(topic),
                self.tracked(tp, read, actual.topic_id),
                start.offset.within(low, high),
            ));
        }
        if !rows.is_empty() {
            progress::begin(&self.pool, &rows).await?;
            self.read_rows(topic, read).await?;
        }
        Ok(())
    }

    /// Reads a topic's progress rows again.
    pub(super) async fn read_rows(&self, topic: u16, read: &mut StartState) -> Result<(), StartError> {
        let name = self.topics.name(TopicPartition { topic, partition: 0 });
        read.rows.insert(topic, progress::read(&self.pool, self.handlers.id(topic), name).await?);
        Ok(())
    }

    fn progress_of(&self, tp: TopicPartition, read: &StartState) -> start::Progress<'_> {
        let consumer = self.handlers.consumer(tp.topic);
        start::Progress {
            consumer: consumer.name(),
            row: read.row(tp).map(|row| start::Row {
                next: NextOffset(row.next),
                floor: NextOffset(row.floor),
                identity: Identity {
                    cluster: row.partition.cluster.to_string(),
                    topic_id: row.partition.topic_id,
                },
            }),
            known: !read.rows_of(tp.topic).is_empty(),
            first: consumer.options().start_at.first(),
        }
    }

    fn place(&self, tp: TopicPartition) -> Place {
        Place { topic: self.topics.name(tp).to_string(), partition: tp.partition }
    }

    pub(super) fn tracked(&self, tp: TopicPartition, read: &StartState, topic_id: Uuid) -> TrackedPartition {
        TrackedPartition {
            topic: Arc::clone(self.topics.name(tp)),
            partition: tp.partition,
            cluster: Arc::clone(&read.cluster),
            topic_id,
            incarnation: 1,
        }
    }

    pub(super) fn log_check(&self) -> LogCheck {
        LogCheck::new(Sampler::new(&self.kafka, &self.group, &self.topics))
    }

    /// Checks a partition's row against its log, rewinding it where necessary, and resolves its start.
    async fn decide(
        &self,
        tp: TopicPartition,
        read: &mut StartState,
        logs: &LogRanges,
        check: &LogCheck,
        rewound: &mut Vec<(TopicPartition, String)>,
    ) -> Result<StartOutcome, StartError> {
        let consumer = self.handlers.consumer(tp.topic);
        if read.draining.contains(&tp) {
            return Err(StartError::HasStoredMessages { consumer: consumer.name() });
        }
        if let Some(reason) = read.halted.get(&tp.topic) {
            return Ok(StartOutcome::Halted(reason.clone()));
        }
        let actual = read.identity(tp.topic)?;
        let committed =
            read.committed.get(&tp).ok_or(StartError::NoCommittedOffset)?.clone()?.map(NextOffset);
        let resolve = |committed, read: &StartState| {
            start::decide(&self.place(tp), committed, &actual, &self.progress_of(tp, read))
        };
        let mut start = match resolve(committed, read) {
            Ok(start) => start,
            Err(refusal) => return Ok(StartOutcome::Halted(refusal.to_string())),
        };
        let log = logs.of(tp)?;
        if let Some(row) = read.row(tp) {
            match check.row(&self.pool, &**consumer, tp, row, log).await? {
                RowStatus::Intact => {}
                RowStatus::Halted(reason) => return Ok(StartOutcome::Halted(reason)),
                RowStatus::Rewound(message) => {
                    rewound.push((tp, message));
                    self.read_rows(tp.topic, read).await?;
                    // The group's offset belongs to the lost records.
                    start = resolve(None, read)?;
                }
            }
        }
        match self.check_gaps(tp, committed, log, check, read).await? {
            Some(reason) => Ok(StartOutcome::Halted(reason)),
            None => self.start(tp, read, check, &start, log).await,
        }
    }

    /// Places a resolved start in the log, and creates the row if it is missing.
    async fn start(
        &self,
        tp: TopicPartition,
        read: &StartState,
        check: &LogCheck,
        start: &start::Start,
        log: LogRange,
    ) -> Result<StartOutcome, StartError> {
        let (consumer, id, stored) =
            (self.handlers.consumer(tp.topic), self.handlers.id(tp.topic), read.row(tp));
        let LogRange { low, high, leader_epoch } = log;
        let mut notes: Vec<String> = start.note.iter().map(ToString::to_string).collect();
        // Persist a concrete offset, never "the end". Otherwise a process that dies before its first record would
        // restart at a later end.
        let wanted = start.offset.within(low, high);
        let next = stored.map(|row| NextOffset(row.next));
        let outside = OutOfRange::at_start(NextOffset(wanted), next, NextOffset(low), NextOffset(high));
        let deleted = outside.map_or(0, |outside| outside.deleted());
        if let Some(outside) = outside {
            if deleted == 0 || consumer.options().on_out_of_range != OnOutOfRange::Earliest {
                return Ok(StartOutcome::Halted(self.out_of_range(tp, &outside)));
            }
            if let Some(row) = stored {
                progress::skip_gap(&self.pool, (consumer.name(), id), row, low).await?;
            }
            notes.push(format!("{outside}: resuming at the earliest offset (on_out_of_range = earliest)"));
        }
        let offset = wanted.max(low);
        let row = if let Some(row) = stored {
            Progress { next: row.next.max(low), ..row.clone() }
        } else {
            let partition = self.tracked(tp, read, read.identity(tp.topic)?.topic_id);
            let row = progress::create(&self.pool, id, &partition, offset).await?;
            if row.next != offset {
                return Err(StartError::RowCreatedConcurrently);
            }
            row
        };
        let restarts = self.count_start(tp, &**consumer, &row, high);
        if restarts.needs_isolation() {
            notes.push(isolation_note(consumer.name(), &restarts));
        }
        let anchor = match row.anchor.filter(|anchor| anchor.end >= row.next) {
            Some(anchor) => Some(anchor),
            None => check.anchor_before(tp, row.next, log).await?,
        };
        let lane = OpenLane {
            has_backlog: row.next < high,
            start: lane_start(&**consumer, NextOffset(row.next), restarts),
            row: ProgressRow { consumer: id, partition: Arc::new(row.partition), anchor },
        };
        Ok(StartOutcome::Start { offset, leader_epoch, deleted, lane, notes })
    }

    /// Returns a row's crash history with this start added.
    fn count_start(
        &self,
        tp: TopicPartition,
        consumer: &Consumer<DB>,
        row: &Progress,
        high: i64,
    ) -> Restarts {
        let (next, options, mut restarts) = (NextOffset(row.next), consumer.options(), row.restarts);
        if row.next >= high {
            return Restarts { count: 0, ..restarts };
        }
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        // The last start was this process's own, so no crash ended it.
        if counted.get(&tp) == Some(&restarts) {
            restarts.count = restarts.count.saturating_sub(1);
        }
        let restarts = restarts.with_start(
            next,
            Restarts::reach(next, NextOffset(high), options.order, options.broker_batch_size()),
        );
        counted.insert(tp, restarts);
        restarts
    }

    /// Explains an out-of-range halt, with the reset command.
    fn out_of_range(&self, tp: TopicPartition, outside: &OutOfRange) -> String {
        let (to, option) = match outside.deleted() {
            0 => (outside.high, ""),
            _ => (outside.low, ", or set `on_out_of_range = earliest` on the handler"),
        };
        let (name, topic, partition) =
            (self.handlers.consumer(tp.topic).name(), self.topics.name(tp), tp.partition);
        format!(
            "offset out of range: {outside}. Check which records are missing, then resume with \
             `handstamp progress reset {name} --topic {topic} --partition {partition} --to {to}`{option}"
        )
    }
}

impl StartState {
    /// Returns the current topic id and cluster id.
    pub(super) fn identity(&self, topic: u16) -> Result<Identity, StartError> {
        let topic_id = self.ids.get(usize::from(topic)).cloned().unwrap_or_else(|| Ok(Uuid::nil()))?;
        Ok(Identity { cluster: self.cluster.to_string(), topic_id })
    }

    pub(super) fn row(&self, tp: TopicPartition) -> Option<&Progress> {
        self.rows_of(tp.topic).iter().find(|row| row.partition.partition == tp.partition)
    }

    pub(super) fn rows_of(&self, topic: u16) -> &[Progress] {
        self.rows.get(&topic).map_or(&[], Vec::as_slice)
    }
}

/// Builds the scheduler's initial state for a lane.
fn lane_start<DB: Store>(consumer: &Consumer<DB>, acknowledged: NextOffset, restarts: Restarts) -> LaneStart {
    let options = consumer.options();
    LaneStart {
        acknowledged,
        order: options.order,
        attempts: options.failures.attempts,
        on_failure: options.failures.on_failure,
        park_limit: options.failures.park_limit,
        circuit_breaker: options.failures.has_breaker(),
        retries_parked: options.failures.retry_for.is_some(),
        batch_size: options.broker_batch_size(),
        // A handler that takes a whole batch may rely on its messages being from one partition.
        shares: !consumer.takes_batches(),
        parks_stuck: options.failures.parks_stuck,
        restarts,
    }
}

/// Returns the log message that explains crash isolation.
fn isolation_note(consumer: &str, restarts: &Restarts) -> String {
    let why = match restarts.crashed {
        Some(Crashed { offset, times }) if times > 0 => {
            format!("a worker crashed {times} time(s) while `{consumer}` handled offset {offset}")
        }
        _ => {
            format!("`{consumer}` was started {} times in a row with little or no progress", restarts.count)
        }
    };
    format!("{why}: handling one message at a time to find the one that crashes the worker")
}

/// Returns the reason for halting a partition whose topic id no longer matches its progress row.
pub(super) fn recreated(consumer: &str, row: &TrackedPartition, actual: Uuid) -> String {
    let (topic, consumer) = (row.topic.to_string(), consumer.to_owned());
    Refusal::TopicRecreated { topic, consumer, stored: row.topic_id, actual }.to_string()
}
