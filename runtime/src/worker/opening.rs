use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;

use super::answer::{Answer, Found, OpenLane, Opened, Row, Stand};
use super::ownership::Ticket;
use crate::apply::Consumer;
use crate::flow::OutOfRange;
use crate::flow::start::{self, First, Identity, Place, Refusal};
use crate::flow::{Crashed, LaneStart, NextOffset, Order, Restarts, Tp};
use crate::handler::{OnOutOfRange, OnStuck, StartAt};
use crate::inbox::consumers::ConsumerId;
use crate::inbox::progress::{self, Progress, Remembered, TrackedPartition, UNKNOWN_END};
use crate::inbox::{Store, pending};
use crate::source::kafka::{Broker, Committed, Topics};

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// How long a record may be on its way from the log to the worker.
const DELIVERY: Duration = Duration::from_secs(5);

/// A handler as the driver knows it.
pub(super) type Handler<DB> = (Arc<dyn Consumer<DB>>, ConsumerId);

/// Finds out where partitions start: asks Kafka and the database, and lets the core's rules decide.
pub(super) struct Opening<DB: Store> {
    pub(super) topics: Topics,
    /// By topic, then by handler.
    pub(super) handlers: Vec<Vec<Handler<DB>>>,
    pub(super) pool: Pool<DB>,
    pub(super) broker: Broker,
}

/// What one look has read.
struct Read {
    cluster: Arc<str>,
    /// By topic.
    ids: Vec<Result<Uuid, String>>,
    committed: BTreeMap<Tp, Committed>,
    /// By topic and handler.
    rows: BTreeMap<(u16, usize), Vec<Progress>>,
    /// Partitions whose new records would overtake messages that this consumer stored while it had `mode = stored`.
    draining: BTreeMap<Tp, &'static str>,
}

impl<DB: Store> Opening<DB> {
    /// Looks until it has found something or nobody wants to know any more.
    pub(super) async fn run(&self, mut tps: Vec<Tp>, ticket: Ticket, answer: UnboundedSender<Answer>) {
        let mut pause = FIRST_PAUSE;
        while ticket.is_wanted() {
            let (found, error) = self.look(&mut tps).await;
            let opened = Opened { ticket: ticket.clone(), found, error };
            if answer.send(Answer::Opened(opened)).is_err() || tps.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Decides what it can. The partitions that are left in `tps` are looked at again, for the reason that
    /// is returned: one that cannot be judged holds up no other.
    async fn look(&self, tps: &mut Vec<Tp>) -> (Vec<(Tp, Found)>, Option<String>) {
        let read = match self.read(tps).await {
            Ok(read) => self.begin(tps, read).await,
            Err(error) => Err(error),
        };
        let read = match read {
            Ok(read) => read,
            Err(error) => return (Vec::new(), Some(error)),
        };
        let (mut found, mut left, mut reason) = (Vec::new(), Vec::new(), None);
        for tp in std::mem::take(tps) {
            match self.decide(tp, &read).await {
                Ok(decided) => found.push((tp, decided)),
                Err(error) => {
                    left.push(tp);
                    reason.get_or_insert(error);
                }
            }
        }
        *tps = left;
        self.count_starts(&found).await;
        (found, reason)
    }

    /// Writes down that these are started, for whoever starts them again if the process does not get any further.
    async fn count_starts(&self, found: &[(Tp, Found)]) {
        let lanes = found.iter().flat_map(|(_, found)| match found {
            Found::Start { lanes, .. } => &lanes[..],
            Found::Refused(_) => &[],
        });
        let rows = lanes.filter(|lane| lane.has_backlog).map(|lane| Remembered {
            consumer: lane.row.consumer,
            partition: Arc::clone(&lane.row.partition),
            restarts: lane.start.restarts,
        });
        if let Err(error) = progress::remember(&self.pool, &rows.collect::<Vec<_>>()).await {
            tracing::debug!(%error, "this start is not counted");
        }
    }

    async fn read(&self, tps: &[Tp]) -> Result<Read, String> {
        let cluster = self.broker.cluster_id().await.map_err(text)?.into();
        let mut ids = Vec::new();
        for (id, topic) in self.broker.topic_ids().await.map_err(text)?.into_iter().zip(self.topics.names()) {
            ids.push(id.map_err(|code| format!("topic `{topic}`: {code}")));
        }
        let committed = self.broker.committed(tps.to_vec()).await.map_err(text)?.into_iter().collect();
        let (mut rows, mut draining) = (BTreeMap::new(), BTreeMap::new());
        for tp in tps {
            for (handler, (consumer, id)) in self.handlers[usize::from(tp.topic)].iter().enumerate() {
                if let std::collections::btree_map::Entry::Vacant(entry) = rows.entry((tp.topic, handler)) {
                    let topic = self.topics.name(*tp);
                    entry.insert(progress::read(&self.pool, *id, topic).await.map_err(text)?);
                    if consumer.options().workers.is_none() && consumer.options().order != Order::None {
                        let stored =
                            pending::stored_partitions(&self.pool, *id, topic).await.map_err(text)?;
                        draining.extend(
                            stored.into_iter().map(|partition| (Tp { partition, ..*tp }, consumer.name())),
                        );
                    }
                }
            }
        }
        Ok(Read { cluster, ids, committed, rows, draining })
    }

    /// Makes the rows of handlers that begin on a topic, for all its partitions at once: with `start_at = latest` they begin at one
    /// moment, whoever reads them, and a partition that is opened later is not taken for one that was added.
    async fn begin(&self, tps: &[Tp], mut read: Read) -> Result<Read, String> {
        let topics: BTreeSet<u16> = tps.iter().map(|tp| tp.topic).collect();
        for topic in topics {
            let handlers = &self.handlers[usize::from(topic)];
            let begins = |index: usize| read.rows.get(&(topic, index)).is_none_or(Vec::is_empty);
            let new: Vec<_> = (0..handlers.len()).filter(|index| begins(*index)).collect();
            // A topic that does not tell its id is judged by nobody yet.
            let Some(actual) = read.identity(Tp { topic, partition: 0 }).ok().filter(|_| !new.is_empty())
            else {
                continue;
            };
            let partitions = self.broker.partitions(topic).await.map_err(text)?;
            // One that cannot be asked about now holds up no other, if it is begun at its start whenever that is.
            let patient = new.iter().all(|index| handlers[*index].0.options().start_at == StartAt::Earliest);
            let mut rows = Vec::new();
            for (tp, committed) in self.broker.committed(partitions).await.map_err(text)? {
                let committed = match committed {
                    Ok(committed) => committed.map(NextOffset),
                    Err(_) if patient => continue,
                    Err(error) => return Err(text(error)),
                };
                // Where an operator has to decide there is no row until he has.
                let Ok(start) = start::decide(&self.place(tp), committed, &actual, &self.known(tp, &read))
                else {
                    continue;
                };
                let (low, high) = match self.broker.log_range(tp).await {
                    Ok(range) => range,
                    Err(_) if patient => continue,
                    Err(error) => return Err(text(error)),
                };
                let at = start.offset.within(low, high).max(low);
                let partition = self.tracked(tp, &read, actual.topic_id);
                rows.extend(new.iter().map(|index| (handlers[*index].1, partition.clone(), at)));
            }
            progress::begin(&self.pool, &rows).await.map_err(text)?;
            for index in new {
                let found = progress::read(
                    &self.pool,
                    handlers[index].1,
                    self.topics.name(Tp { topic, partition: 0 }),
                );
                read.rows.insert((topic, index), found.await.map_err(text)?);
            }
        }
        Ok(read)
    }

    /// What is known of each handler on this partition.
    fn known(&self, tp: Tp, read: &Read) -> Vec<start::Progress<'_>> {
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
                first: match consumer.options().start_at {
                    StartAt::Earliest => First::Beginning,
                    StartAt::Latest => First::End,
                },
            }
        };
        self.handlers[usize::from(tp.topic)].iter().enumerate().map(of).collect()
    }

    fn place(&self, tp: Tp) -> Place {
        Place { topic: self.topics.name(tp).to_string(), partition: tp.partition }
    }

    fn tracked(&self, tp: Tp, read: &Read, topic_id: Uuid) -> TrackedPartition {
        TrackedPartition {
            topic: Arc::clone(self.topics.name(tp)),
            partition: tp.partition,
            cluster: Arc::clone(&read.cluster),
            topic_id,
            incarnation: 1,
        }
    }

    async fn decide(&self, tp: Tp, read: &Read) -> Result<Found, String> {
        if let Some(name) = read.draining.get(&tp) {
            return Err(format!(
                "`{name}` applies its stored messages before it reads on without `mode = stored`; \
                 `handstamp stats {name}` counts them, and the dead letters that may block them"
            ));
        }
        let handlers = &self.handlers[usize::from(tp.topic)];
        let stored =
            |handler| read.rows_of(tp, handler).iter().find(|row| row.partition.partition == tp.partition);
        let actual = read.identity(tp)?;
        let committed = match read.committed.get(&tp) {
            Some(Ok(committed)) => committed.map(NextOffset),
            Some(Err(error)) => return Err(error.to_string()),
            None => return Err("the group's committed offset was not told".to_owned()),
        };
        let start = match start::decide(&self.place(tp), committed, &actual, &self.known(tp, read)) {
            Ok(start) => start,
            Err(refusal) => return Ok(Found::Refused(refusal.to_string())),
        };
        // Offsets are written down, never "the end": a process that dies before its first record would
        // otherwise find another end.
        let mut notes: Vec<String> = start.notes.iter().map(ToString::to_string).collect();
        let (low, high) = self.broker.log_range(tp).await.map_err(text)?;
        // Once a log that has lost its end has grown again, other records have the offsets of those that were dealt with.
        let mut lost: Option<OutOfRange> = None;
        for (index, (_, id)) in handlers.iter().enumerate() {
            let Some(row) = stored(index) else { continue };
            let ends_before = (row.next > high).then_some(high);
            if let Some(end) = ends_before.filter(|end| row.log_end.is_none_or(|known| *end < known)) {
                progress::note_log_end(&self.pool, *id, &row.partition, end).await.map_err(text)?;
            }
            if let Some(end) = row.log_end.into_iter().chain(ends_before).min() {
                let (asked, end) = (NextOffset(row.next), NextOffset(end));
                let (asked, high) =
                    lost.map_or((asked, end), |off| (off.asked.max(asked), off.high.min(end)));
                lost = Some(OutOfRange { asked, low: NextOffset(low), high });
            }
        }
        if let Some(off) = lost {
            return Ok(Found::Refused(self.out_of_range(tp, read, &off)));
        }
        let wanted = start.offset.within(low, high);
        let rows = (0..handlers.len()).filter_map(|index| stored(index).map(|row| NextOffset(row.next)));
        let off = OutOfRange::at_start(NextOffset(wanted), rows, NextOffset(low), NextOffset(high));
        let gone = off.map_or(0, |off| off.gone());
        if let Some(off) = off {
            if gone == 0 || !self.goes_on(tp) {
                return Ok(Found::Refused(self.out_of_range(tp, read, &off)));
            }
            for (index, (consumer, id)) in handlers.iter().enumerate() {
                if let Some(row) = stored(index).filter(|row| row.next < low) {
                    progress::pass_over(&self.pool, (consumer.name(), *id), row, low).await.map_err(text)?;
                }
            }
            notes.push(format!("{off}: going on at the start of the log (on_out_of_range = earliest)"));
        }
        let at = wanted.max(low);
        let mut lanes = Vec::with_capacity(handlers.len());
        for (index, (consumer, id)) in handlers.iter().enumerate() {
            let row = if let Some(row) = stored(index) {
                Progress { next: row.next.max(low), ..row.clone() }
            } else {
                let partition = self.tracked(tp, read, actual.topic_id);
                let row = progress::create(&self.pool, *id, &partition, at).await.map_err(text)?;
                if row.next != at {
                    return Err("another member made the progress row meanwhile".to_owned());
                }
                row
            };
            let next = NextOffset(row.next);
            let has_backlog = row.next < high;
            // Whoever has caught up has got further.
            let caught_up = Restarts { count: 0, ..row.restarts };
            let restarts = if has_backlog { row.restarts.and_now(next) } else { caught_up };
            if restarts.call_for_caution() {
                notes.push(careful(consumer.name(), &restarts));
            }
            lanes.push(OpenLane {
                row: Row { consumer: *id, partition: Arc::new(row.partition) },
                has_backlog,
                start: lane_start(&**consumer, next, restarts),
            });
        }
        Ok(Found::Start { at, gone, lanes, notes })
    }

    /// Finds out which of these are off their logs, after the client has said that one is.
    pub(super) async fn off_log(&self, stands: Vec<Stand>, answer: UnboundedSender<Answer>) {
        let (mut off, mut all_asked) = (Vec::new(), true);
        for stand in stands {
            let Ok((low, high)) = self.broker.log_range(stand.tp).await else {
                // One that cannot be asked now is found by its silence.
                all_asked = false;
                continue;
            };
            if stand.next > high {
                // The log may have grown by the next look.
                self.note_log_end(&stand, high).await;
            }
            if stand.next < low || stand.next > high {
                off.push((stand.tp, stand.epoch));
            }
        }
        let found = if off.is_empty() && all_asked { Answer::LostEnd } else { Answer::OffLog(off) };
        let _gone = answer.send(found);
    }

    /// Finds out which of these do not stand at the end of their logs, though nothing was delivered.
    pub(super) async fn stalled(&self, silent: Vec<Stand>, answer: UnboundedSender<Answer>) {
        let mut stalled = Vec::new();
        for stand in silent {
            match self.broker.log_range(stand.tp).await {
                Ok((_, high)) if high != stand.next => stalled.push(stand),
                // A broker that does not answer explains the silence, and not what was said of its logs.
                Err(_) if stand.may_have_lost_end => {
                    let _gone = answer.send(Answer::LostEnd);
                }
                Ok(_) | Err(_) => {}
            }
        }
        if !stalled.is_empty() {
            // What was written just now is on its way.
            tokio::time::sleep(DELIVERY).await;
            let _gone = answer.send(Answer::Stalled(stalled));
        }
    }

    /// Notes that these logs have lost their ends, and has them opened again: an operator has to say where.
    pub(super) async fn lost_ends(&self, stands: Vec<Stand>, answer: UnboundedSender<Answer>) {
        for stand in &stands {
            self.note_log_end(stand, UNKNOWN_END).await;
        }
        let _gone = answer.send(Answer::OffLog(stands.iter().map(|stand| (stand.tp, stand.epoch)).collect()));
    }

    async fn note_log_end(&self, stand: &Stand, log_end: i64) {
        for Row { consumer, partition } in &stand.rows {
            if let Err(error) = progress::note_log_end(&self.pool, *consumer, partition, log_end).await {
                tracing::warn!(%error, topic = %partition.topic, partition = partition.partition, "a log has lost its end, which is not noted");
            }
        }
    }

    /// Whether all handlers of the partition accept a gap.
    fn goes_on(&self, tp: Tp) -> bool {
        let mut handlers = self.handlers[usize::from(tp.topic)].iter();
        handlers.all(|(consumer, _)| consumer.options().on_out_of_range == OnOutOfRange::Earliest)
    }

    /// Why a partition is not read, and what to run for the handlers that are off its log.
    fn out_of_range(&self, tp: Tp, read: &Read, off: &OutOfRange) -> String {
        let handlers = &self.handlers[usize::from(tp.topic)];
        let is_off = |(index, _): &(usize, &Handler<DB>)| {
            let mut rows = read.rows_of(tp, *index).iter();
            let row = rows.find(|row| row.partition.partition == tp.partition);
            row.is_none_or(|row| OutOfRange::find(NextOffset(row.next), off.low, off.high).is_some())
        };
        let lost_unseen = off.high.0 == UNKNOWN_END;
        let (to, option) = match off.gone() {
            _ if lost_unseen => ("OFFSET".to_owned(), ""),
            0 => (off.high.to_string(), ""),
            _ => (off.low.to_string(), ", or set `on_out_of_range = earliest` on the handler"),
        };
        let command = |(_, (consumer, _)): (usize, &Handler<DB>)| {
            let (name, topic) = (consumer.name(), self.topics.name(tp));
            format!(
                "`handstamp progress reset {name} --topic {topic} --partition {} --to {to}`",
                tp.partition
            )
        };
        // It may be Kafka's offset alone.
        let none_is_off = !handlers.iter().enumerate().any(|handler| is_off(&handler));
        let to_decide = handlers.iter().enumerate().filter(|handler| none_is_off || is_off(handler));
        let commands: Vec<_> = to_decide.map(command).collect();
        let commands = commands.join(" and ");
        if lost_unseen {
            return format!(
                "the log has lost its end and grown again, so that some offsets below {} are those of other records now. Nothing is \
                 skipped by itself: find out from the brokers' logs where it was truncated, then go on there, or where the consumer \
                 stands if that is lower, with {commands}. From {} on everything is read again, and what was applied is known by \
                 its key",
                off.asked, off.low
            );
        }
        format!(
            "offset out of range: {off}. Nothing is skipped by itself: find out what is missing, then say where to \
             go on with {commands}{option}"
        )
    }
}

impl Read {
    /// The topic and the cluster as they are now.
    fn identity(&self, tp: Tp) -> Result<Identity, String> {
        let topic_id = self.ids.get(usize::from(tp.topic)).cloned().unwrap_or_else(|| Ok(Uuid::nil()))?;
        Ok(Identity { cluster: self.cluster.to_string(), topic_id })
    }

    /// The rows of a handler on a partition's topic.
    fn rows_of(&self, tp: Tp, handler: usize) -> &[Progress] {
        self.rows.get(&(tp.topic, handler)).map_or(&[], Vec::as_slice)
    }
}

/// What the core wants to know of a handler.
fn lane_start<DB: Store>(
    consumer: &dyn Consumer<DB>,
    acknowledged: NextOffset,
    restarts: Restarts,
) -> LaneStart {
    let options = consumer.options();
    LaneStart {
        acknowledged,
        order: options.order,
        attempts: options.attempts,
        on_failure: options.on_failure,
        park_limit: options.park_limit,
        batch: options.batch_size(),
        together: consumer.writes_together(),
        parks_stuck: options.on_stuck == OnStuck::Park,
        restarts,
    }
}

/// Why messages run one at a time for a while.
fn careful(consumer: &str, restarts: &Restarts) -> String {
    let why = match restarts.crashed {
        Some(Crashed { offset, times }) if times > 0 => {
            format!("{times} time(s) a process ended while `{consumer}` handled offset {offset}")
        }
        _ => {
            format!("`{consumer}` was started {} times in a row without getting any further", restarts.count)
        }
    };
    format!(
        "{why}: handling one message at a time until it has got further, to find one that ends the process"
    )
}

/// Why a partition whose topic has another id than its row is not read any more.
pub(super) fn recreated(consumer: &str, row: &TrackedPartition, actual: Uuid) -> String {
    let (topic, consumer) = (row.topic.to_string(), consumer.to_owned());
    Refusal::TopicRecreated { topic, consumer, stored: row.topic_id, actual }.to_string()
}

#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
fn text(error: impl ToString) -> String {
    error.to_string()
}
