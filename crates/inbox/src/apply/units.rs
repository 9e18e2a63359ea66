//! Locks a batch's ordering units, and finds the retries that precede its messages.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::{Batch, Origin, Task};
use crate::api::{HandlerSpec, Store};
use crate::db::{ConsumerId, Timed as _};
use crate::failure::{CancelCause, Failure};
use crate::transaction::claim::{UnitEntry, UnitWait};
use crate::waiting::retries::{self, EarlierRetries, RetryCursor};
use crate::waiting::{NO_UNIT, transitions};
use handstamp_core::message::Message;
use handstamp_flow::Order;
use handstamp_flow::waiting::{Rank, Route, UnitLocks};

/// How long a live batch keeps its connection while a retry has its unit. That outlasts a batch, and ends before
/// PostgreSQL looks for a deadlock.
const SHARED_PATIENCE: Duration = Duration::from_millis(500);
/// How long a retry waits for the running calls of its unit. No new one starts meanwhile.
const EXCLUSIVE_PATIENCE: Duration = Duration::from_secs(4);
/// How many failed messages of each key one statement reads for a whole batch. A key with more needs its own search.
const SAMPLE: usize = 16;

/// A message that is ordered with others.
struct OrderedMessage<'a> {
    index: usize,
    source: &'a str,
    unit: Option<i32>,
    key: Option<&'a [u8]>,
    rank: Rank,
    slots: u64,
}

/// The ordering units of a batch that calls the handler.
#[derive(Default)]
pub(super) struct BatchUnits<'a> {
    pub(super) locks: UnitLocks,
    messages: Vec<OrderedMessage<'a>>,
    /// Whether retries that were overtaken before get another chance to run first.
    recalls_overtaken: bool,
}

/// FNV-1a, which every process and version computes alike. Units that collide only wait for each other.
fn hash(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// Returns the unit to store with a queue's message.
pub(super) fn of_queue(origin: &Origin, index: usize) -> i32 {
    let Origin::Queue(queue) = origin else { return NO_UNIT };
    queue.units.get(index).and_then(Option::as_ref).map_or(NO_UNIT, |unit| (hash(unit) >> 1).cast_signed())
}

impl<'a> BatchUnits<'a> {
    pub(super) fn of(spec: &HandlerSpec, batch: &'a Batch, messages: &[&'a Message]) -> Self {
        let mut units = Self::default();
        let order = spec.options.order;
        if order == Order::None
            || batch.only_stores(spec)
            || !matches!(batch.task, Task::Apply | Task::Rehearse | Task::Pass)
        {
            return units;
        }
        // An early message does not block its key, and is too common to stop the other keys of its partition.
        let locks_keys =
            order == Order::Key && spec.versions.is_some_and(|guard| guard.versions.start().is_some());
        for (index, message) in messages.iter().enumerate() {
            let key = message.key();
            let place = match &batch.origin {
                Origin::Direct => None,
                Origin::Log(_) if order == Order::Key && key.is_none() => None,
                Origin::Log(_) => message.position().map(|at| (&*at.topic, Some(at.partition), Route::Live)),
                Origin::Queue(queue) => {
                    Some((&*queue.name, Some(of_queue(&batch.origin, index)), Route::Live))
                }
                Origin::Waiting(waiting) => {
                    waiting.rows.get(index).and_then(|row| Some((&*row.source, row.unit, row.route?)))
                }
            };
            if let Some((source, unit, route)) = place.filter(|(_, unit, _)| *unit != Some(NO_UNIT)) {
                let source_hash = hash(source.as_bytes());
                let locked = key.filter(|_| locks_keys).map(hash).or(unit.map(i32::cast_unsigned));
                units.locks = units.locks.with(source_hash, locked, route.access());
                let slots = UnitLocks::default().with(source_hash, locked, route.access()).slots;
                units.messages.push(OrderedMessage {
                    index,
                    source,
                    unit,
                    key,
                    rank: batch.rank(index),
                    slots,
                });
            }
        }
        units
    }

    pub(super) fn recalling_overtaken(self, recalls_overtaken: bool) -> Self {
        Self { recalls_overtaken, ..self }
    }

    pub(super) fn first_with_lock(&self, number: u32) -> usize {
        self.messages
            .iter()
            .find(|message| message.slots >> number & 1 == 1)
            .map_or(0, |message| message.index)
    }

    fn level(&self) -> i32 {
        let levels = self.messages.iter().map(|message| message.rank.recalling(self.recalls_overtaken).level);
        levels.max().unwrap_or(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    fn keys(&self) -> Vec<&'a [u8]> {
        let mut keys: Vec<_> = self.messages.iter().map(|message| message.key.unwrap_or_default()).collect();
        keys.dedup();
        keys
    }

    /// Returns what the claim needs to enter the units, unless that takes statements of its own.
    pub(super) fn entry(&self) -> Option<UnitEntry<'a>> {
        let source = self.messages.first().filter(|_| !self.locks.is_exclusive)?.source;
        let keyless = self.messages.iter().filter(|message| message.key.is_none());
        let mut keyless: Vec<_> = keyless.map(|message| message.unit).collect::<Option<_>>()?;
        keyless.dedup();
        let is_simple = self.messages.iter().all(|message| message.source == source);
        is_simple.then(|| UnitEntry {
            locks: self.locks,
            source,
            keys: self.keys(),
            level: self.level(),
            keyless,
        })
    }

    pub(super) async fn lock<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        consumer: &str,
    ) -> Result<UnitWait, Failure> {
        let patience = match self.locks {
            UnitLocks { is_exclusive: true, .. } => EXCLUSIVE_PATIENCE,
            UnitLocks { slots, .. } if slots.is_power_of_two() => SHARED_PATIENCE,
            // The batch's other units must not wait.
            _ => Duration::ZERO,
        };
        DB::lock_units(connection, consumer, self.locks, patience)
            .timed::<DB>("locking an ordering unit")
            .await
    }

    /// Returns the first message that `runs` although scheduled retries precede it, and those retries. Failed messages
    /// without a schedule are overtaken in this transaction.
    pub(super) async fn first_behind<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        consumer: ConsumerId,
        runs: impl Fn(usize) -> bool,
    ) -> Result<Option<(usize, EarlierRetries)>, Failure> {
        let last = self.messages.iter().map(|message| message.rank.id).max().unwrap_or(0);
        // A message with neither key nor unit follows those of every unit, which no index lists in order.
        let can_search = self.messages.iter().all(|message| message.key.is_some() || message.unit.is_some());
        // With a bound on the id, a sample could pass any number of rows.
        let (id, limit) = if can_search { (i64::MAX, SAMPLE) } else { (last, usize::MAX) };
        let sample = retries::sample::<DB>(
            connection,
            consumer,
            &self.keys(),
            Rank { id, level: self.level() },
            limit,
        )
        .await?;
        let mut by_key: HashMap<_, Vec<_>> = HashMap::new();
        for failed in &sample {
            by_key.entry(failed.key.as_deref().unwrap_or_default()).or_default().push(failed);
        }
        let (mut passed, mut searches) = (HashSet::new(), HashMap::new());
        for &OrderedMessage { index, source, unit, key, rank, .. } in &self.messages {
            passed.insert(rank.id);
            let Some(sample) = by_key.get(key.unwrap_or_default()).filter(|_| runs(index)) else { continue };
            let later = Rank { id: last, ..rank.recalling(self.recalls_overtaken) };
            let (unread, cursor) = searches.entry((source, key, unit, rank.level)).or_insert_with(|| {
                let (found, after) = if sample.len() < limit { (&sample[..], last) } else { (&[][..], 0) };
                let found = found.iter().copied().filter(|failed| {
                    (&*failed.source, failed.key.as_deref()) == (source, key)
                        && (key.is_some() || unit.zip(failed.unit).is_none_or(|(own, other)| own == other))
                        && failed.rank.precedes(later)
                });
                let cursor = RetryCursor {
                    consumer,
                    source: source.to_owned(),
                    key: key.map(Vec::from),
                    unit,
                    after,
                    later,
                };
                (found.cloned().collect::<Vec<_>>(), cursor)
            });
            let (mut scheduled, mut ended) = (Vec::new(), Vec::new());
            loop {
                let earlier = unread.partition_point(|failed| failed.rank.id < rank.id);
                for failed in unread.drain(..earlier).filter(|failed| !passed.contains(&failed.rank.id)) {
                    if failed.is_scheduled { &mut scheduled } else { &mut ended }.push(failed.rank.id);
                }
                if !scheduled.is_empty() {
                    cursor.later.id = rank.id;
                    return Ok(Some((
                        index,
                        EarlierRetries { ids: scheduled, rest: Some(Box::new(cursor.clone())) },
                    )));
                }
                if cursor.after >= rank.id {
                    break;
                }
                unread.extend(cursor.next_page::<DB>(connection).await?);
            }
            if !ended.is_empty() {
                transitions::overtake::<DB>(connection, &ended, rank).await?;
                passed.extend(ended);
            }
        }
        Ok(None)
    }
}

pub(super) fn waiting(cause: CancelCause) -> Failure {
    let text =
        "waiting for other messages of its ordering unit; `handstamp stats` counts those in the database";
    Failure::cancelled(cause, text)
}
