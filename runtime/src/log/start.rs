use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;

use super::completion::{Completion, OpenLane, ProgressRow, ResolvedStarts, StartOutcome};
use super::handlers::{Handler, Handlers};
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
    /// The crash history that this process last wrote, by partition and consumer.
    pub(super) counted: Mutex<BTreeMap<(TopicPartition, &'static str), Restarts>>,
}

/// The state read from Kafka and the database for one attempt.
pub(super) struct StartState {
    cluster: Arc<str>,
    /// Topic ids, indexed by topic.
    ids: Vec<Result<Uuid, StartError>>,
    committed: BTreeMap<TopicPartition, Committed>,
    /// Indexed by topic, then by handler.
    pub(super) rows: BTreeMap<(u16, usize), Vec<Progress>>,
    /// Partitions whose new records would overtake messages that this consumer stored while it had `mode = stored`.
    draining: BTreeMap<TopicPartition, &'static str>,
    /// The offsets of each handler's predecessor, indexed as `rows`.
    pub(super) followed: BTreeMap<(u16, usize), GroupOffsets>,
    /// Why a topic's handlers cannot take over from another consumer.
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
        let read = match self.read(tps).await {
            Ok(read) => self.create_first_rows(tps, read).await,
            Err(error) => Err(error),
        };
        let mut read = match read {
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
        let lanes = outcomes.iter().flat_map(|(_, outcome)| match outcome {
            StartOutcome::Start { lanes, .. } => &lanes[..],
            StartOutcome::Halted(_) => &[],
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

    async fn read(&self, tps: &[TopicPartition]) -> Result<StartState, StartError> {
        let cluster = self.broker.cluster_id().await?.into();
        let mut ids = Vec::new();
        for (id, topic) in self.broker.topic_ids().await?.into_iter().zip(self.topics.names()) {
            ids.push(
                id.map_err(|code| StartError::TopicId { topic: topic.to_owned(), cause: code.to_string() }),
            );
        }
        let committed = self.broker.committed(tps.to_vec()).await?.into_iter().collect_map();
        let (mut rows, mut draining) = (BTreeMap::new(), BTreeMap::new());
        for tp in tps {
            for (handler, (consumer, id)) in self.handlers.of_topic(tp.topic).iter().enumerate() {
                if let std::collections::btree_map::Entry::Vacant(entry) = rows.entry((tp.topic, handler)) {
                    let topic = self.topics.name(*tp);
                    entry.insert(progress::read(&self.pool, *id, topic).await?);
                    if consumer.options().order == Order::None {
                        continue;
                    }
                    if consumer.options().workers.is_none() {
                        let stored = pending::stored_partitions(&self.pool, *id, topic).await?;
                        draining.extend(
                            stored
                                .into_iter()
                                .map(|partition| (TopicPartition { partition, ..*tp }, consumer.name())),
                        );
                    }
                    transitions::hold_retries(&self.pool, *id).await?;
                    let is_scattered = tps.iter().any(|other| other.topic == tp.topic && other.partition > 0)
                        || self.broker.partitions(tp.topic).await?.len() > 1;
                    consumer.set_scattered(topic, is_scattered);
                }
            }
        }
        let (followed, halted) = Default::default();
        let read = StartState { cluster, ids, committed, rows, draining, followed, halted };
        let mut read = self.adopt_topic_ids(read).await?;
        self.take_over(tps, &mut read).await.map(|()| read)
    }

    /// Stores the ids that topics have gained through a broker upgrade.
    async fn adopt_topic_ids(&self, mut read: StartState) -> Result<StartState, StartError> {
        for (&(topic, handler), rows) in &mut read.rows {
            if let Some(&Ok(topic_id)) = read.ids.get(usize::from(topic))
                && !topic_id.is_nil()
                && let Some(row) = rows.iter().find(|row| {
                    row.partition.topic_id.is_nil()
                        && (row.partition.cluster == read.cluster || row.partition.cluster.is_empty())
                })
            {
                let (_, id) = self.handlers.of_topic(topic)[handler];
                let identified = TrackedPartition { topic_id, ..row.partition.clone() };
                progress::adopt_topic_id(&self.pool, id, &identified).await?;
                *rows = progress::read(&self.pool, id, &identified.topic).await?;
            }
        }
        Ok(read)
    }

    /// Creates progress rows for handlers that are new to a topic, for all of its partitions at once.
    ///
    /// With `start_at = latest`, every partition then starts at the same moment, whichever worker reads it. It also
    /// keeps a partition that is opened later from being mistaken for a newly added one.
    async fn create_first_rows(
        &self,
        tps: &[TopicPartition],
        mut read: StartState,
    ) -> Result<StartState, StartError> {
        let topics: BTreeSet<u16> =
            tps.iter().map(|tp| tp.topic).filter(|topic| !read.halted.contains_key(topic)).collect_set();
        for topic in topics {
            let handlers = self.handlers.of_topic(topic);
            let is_new = |index: usize| read.rows.get(&(topic, index)).is_none_or(Vec::is_empty);
            let new: Vec<_> = (0..handlers.len()).filter(|index| is_new(*index)).collect();
            // Skip the topic for now if its id lookup failed.
            let Some(actual) =
                read.identity(TopicPartition { topic, partition: 0 }).ok().filter(|_| !new.is_empty())
            else {
                continue;
            };
            let partitions = self.broker.partitions(topic).await?;
            // With `start_at = earliest`, the start does not depend on timing, so an unreachable partition can be
            // skipped instead of blocking the others.
            let skips_unreachable =
                new.iter().all(|index| handlers[*index].0.options().start_at == StartAt::Earliest);
            let mut rows = Vec::new();
            let offsets = self.broker.committed(partitions.clone()).await?;
            let logs = self.broker.log_ranges(partitions).await;
            for (tp, committed) in offsets {
                let committed = match committed {
                    Ok(committed) => committed.map(NextOffset),
                    Err(_) if skips_unreachable => continue,
                    Err(error) => return Err(error.into()),
                };
                // A halted partition gets no row until an operator intervenes.
                let Ok(start) =
                    start::decide(&self.place(tp), committed, &actual, &self.progress_of(tp, &read))
                else {
                    continue;
                };
                let LogRange { low, high, .. } = match logs.of(tp) {
                    Ok(range) => range,
                    Err(_) if skips_unreachable => continue,
                    Err(error) => return Err(error.into()),
                };
                let offset = |index: usize| start.wanted[index].within(low, high).min(high).max(low);
                let partition = self.tracked(tp, &read, actual.topic_id);
                rows.extend(new.iter().map(|&index| (handlers[index].1, partition.clone(), offset(index))));
            }
            // An operator may have set one handler's offsets since the read. The next attempt creates the others' rows
            // together, whereas this one would create them only for this worker's partitions.
            if rows.is_empty() {
                continue;
            }
            progress::begin(&self.pool, &rows).await?;
            for index in new {
                let stored = progress::read(
                    &self.pool,
                    handlers[index].1,
                    self.topics.name(TopicPartition { topic, partition: 0 }),
                );
                read.rows.insert((topic, index), stored.await?);
            }
        }
        Ok(read)
    }

    /// Returns each handler's stored progress on this partition.
    fn progress_of(&self, tp: TopicPartition, read: &StartState) -> Vec<start::Progress<'_>> {
        let of = |(index, (consumer, _)): (usize, &Handler<DB>)| {
            let rows = read.rows_of(tp, index);
            let row = rows.iter().find(|row| row.partition.partition == tp.partition);
            start::Progress {
                consumer: consumer.name(),
                row: row.map(|row| start::Row {
                    next: NextOffset(row.next),
                    floor: NextOffset(row.floor),
                    identity: Identity {
                        cluster: row.partition.cluster.to_string(),
                        topic_id: row.partition.topic_id,
                    },
                }),
                known: !rows.is_empty(),
                first: consumer.options().start_at.first(),
            }
        };
        self.handlers.of_topic(tp.topic).iter().enumerate().map(of).collect()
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

    /// Checks a partition's rows against its log, rewinding them where necessary, and resolves its start.
    async fn decide(
        &self,
        tp: TopicPartition,
        read: &mut StartState,
        logs: &LogRanges,
        check: &LogCheck,
        rewound: &mut Vec<(TopicPartition, String)>,
    ) -> Result<StartOutcome, StartError> {
        if let Some(&consumer) = read.draining.get(&tp) {
            return Err(StartError::HasStoredMessages { consumer });
        }
        if let Some(reason) = read.halted.get(&tp.topic) {
            return Ok(StartOutcome::Halted(reason.clone()));
        }
        let actual = read.identity(tp)?;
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
        let mut halted = Vec::new();
        for (index, (consumer, id)) in self.handlers.of_topic(tp.topic).iter().enumerate() {
            let Some(row) = read.row(tp, index) else { continue };
            match check.row(&self.pool, &**consumer, tp, row, log).await? {
                RowStatus::Intact => {}
                RowStatus::Halted(reason) => halted.push(reason),
                RowStatus::Rewound(message) => {
                    rewound.push((tp, message));
                    let rows = progress::read(&self.pool, *id, self.topics.name(tp)).await?;
                    read.rows.insert((tp.topic, index), rows);
                    // The group's offset belongs to the lost records.
                    start = resolve(None, read)?;
                }
            }
        }
        if halted.is_empty() {
            halted.extend(self.check_gaps(tp, committed, log, check, read).await?);
        }
        if !halted.is_empty() {
            return Ok(StartOutcome::Halted(halted.join("; ")));
        }
        self.start(tp, read, check, &start, log).await
    }

    /// Places a resolved start in the log, and creates the rows that are missing.
    async fn start(
        &self,
        tp: TopicPartition,
        read: &StartState,
        check: &LogCheck,
        start: &start::Start,
        log: LogRange,
    ) -> Result<StartOutcome, StartError> {
        let handlers = self.handlers.of_topic(tp.topic);
        let stored = |handler| read.row(tp, handler);
        let LogRange { low, high, leader_epoch } = log;
        let mut notes: Vec<String> = start.notes.iter().map(ToString::to_string).collect();
        // Persist a concrete offset, never "the end". Otherwise a process that dies before its first record would
        // restart at a later end.
        let wanted = start.offset.within(low, high);
        let rows = (0..handlers.len()).filter_map(|index| stored(index).map(|row| NextOffset(row.next)));
        let outside = OutOfRange::at_start(NextOffset(wanted), rows, NextOffset(low), NextOffset(high));
        let deleted = outside.map_or(0, |outside| outside.deleted());
        if let Some(outside) = outside {
            if deleted == 0 || !self.accepts_gap(tp) {
                return Ok(StartOutcome::Halted(self.out_of_range(tp, read, &outside)));
            }
            for (index, (consumer, id)) in handlers.iter().enumerate() {
                if let Some(row) = stored(index).filter(|row| row.next < low) {
                    progress::skip_gap(&self.pool, (consumer.name(), *id), row, low).await?;
                }
            }
            notes.push(format!("{outside}: resuming at the earliest offset (on_out_of_range = earliest)"));
        }
        let offset = wanted.max(low);
        let mut lanes = Vec::with_capacity(handlers.len());
        for (index, (consumer, id)) in handlers.iter().enumerate() {
            let row = if let Some(row) = stored(index) {
                Progress { next: row.next.max(low), ..row.clone() }
            } else {
                let partition = self.tracked(tp, read, read.identity(tp)?.topic_id);
                let first = start.wanted[index].within(low, high).min(high).max(low);
                let row = progress::create(&self.pool, *id, &partition, first).await?;
                if row.next != first {
                    return Err(StartError::RowCreatedConcurrently);
                }
                row
            };
            let next = NextOffset(row.next);
            let has_backlog = row.next < high;
            let restarts = self.count_start(tp, &**consumer, &row, high);
            if restarts.needs_isolation() {
                notes.push(isolation_note(consumer.name(), &restarts));
            }
            let anchor = match row.anchor.filter(|anchor| anchor.end >= row.next) {
                Some(anchor) => Some(anchor),
                None => check.anchor_before(tp, row.next, log).await?,
            };
            lanes.push(OpenLane {
                row: ProgressRow { consumer: *id, partition: Arc::new(row.partition), anchor },
                has_backlog,
                start: lane_start(&**consumer, next, restarts),
            });
        }
        Ok(StartOutcome::Start { offset, leader_epoch, deleted, lanes, notes })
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
        if counted.get(&(tp, consumer.name())) == Some(&restarts) {
            restarts.count = restarts.count.saturating_sub(1);
        }
        let restarts = restarts.with_start(
            next,
            Restarts::reach(next, NextOffset(high), options.order, options.broker_batch_size()),
        );
        counted.insert((tp, consumer.name()), restarts);
        restarts
    }

    /// Whether all handlers of the partition accept a gap.
    fn accepts_gap(&self, tp: TopicPartition) -> bool {
        let mut handlers = self.handlers.of_topic(tp.topic).iter();
        handlers.all(|(consumer, _)| consumer.options().on_out_of_range == OnOutOfRange::Earliest)
    }

    /// Explains an out-of-range halt, with the reset command for each affected handler.
    fn out_of_range(&self, tp: TopicPartition, read: &StartState, outside: &OutOfRange) -> String {
        let handlers = self.handlers.of_topic(tp.topic);
        let is_outside = |(index, _): &(usize, &Handler<DB>)| {
            read.row(tp, *index)
                .is_none_or(|row| OutOfRange::find(NextOffset(row.next), outside.low, outside.high).is_some())
        };
        let (to, option) = match outside.deleted() {
            0 => (outside.high.to_string(), ""),
            _ => (outside.low.to_string(), ", or set `on_out_of_range = earliest` on the handler"),
        };
        let command = |(_, (consumer, _)): (usize, &Handler<DB>)| {
            let (name, topic) = (consumer.name(), self.topics.name(tp));
            format!(
                "`handstamp progress reset {name} --topic {topic} --partition {} --to {to}`",
                tp.partition
            )
        };
        // If only Kafka's committed offset is out of range, list every handler.
        let none_is_outside = !handlers.iter().enumerate().any(|handler| is_outside(&handler));
        let affected = handlers.iter().enumerate().filter(|handler| none_is_outside || is_outside(handler));
        let commands: Vec<_> = affected.map(command).collect();
        let commands = commands.join(" and ");
        format!(
            "offset out of range: {outside}. Check which records are missing, then resume with {commands}{option}"
        )
    }
}

impl StartState {
    /// Returns the current topic id and cluster id.
    pub(super) fn identity(&self, tp: TopicPartition) -> Result<Identity, StartError> {
        let topic_id = self.ids.get(usize::from(tp.topic)).cloned().unwrap_or_else(|| Ok(Uuid::nil()))?;
        Ok(Identity { cluster: self.cluster.to_string(), topic_id })
    }

    pub(super) fn row(&self, tp: TopicPartition, handler: usize) -> Option<&Progress> {
        self.rows_of(tp, handler).iter().find(|row| row.partition.partition == tp.partition)
    }

    /// Returns a handler's progress rows for the whole topic of `tp`.
    pub(super) fn rows_of(&self, tp: TopicPartition, handler: usize) -> &[Progress] {
        self.rows.get(&(tp.topic, handler)).map_or(&[], Vec::as_slice)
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
