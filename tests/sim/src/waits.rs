//! Bounds the wait of each ready message, from what a scheduler is told and what it starts.
//!
//! A message is ready if it has never run and is the first of its unit. It then waits only for running batches, for
//! retries, for the messages that its lane had by then, and for one batch of every other lane before each of those.
//!
//! On Kafka, the unit is a sub-lane. Those take turns, so each may pass a ready record once.
//!
//! A queue's message that a batch announces takes its turn then. For [`MAX_CHAIN`], it may pass others and be passed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use handstamp_flow::queue::{QueueAction, QueueBatch, QueueEvent, Ticket};
use handstamp_flow::{
    Action, BatchId, BatchMode, BatchReport, Epoch, Event, MAX_CHAIN, Offset, Order, OrderKey, Outcome,
    TopicPartition,
};

use crate::check::{Checked, ensure};
use crate::report::Invariant;
use crate::state::{Consumer, consumer};

/// How many sub-lanes the keys of a lane share.
const SUB_LANES: usize = 16;
/// Until when a log scheduler may run nothing, because a record has crashed the process.
const PROBATION_END: u64 = 3_000;
/// How long a queue may run nothing. It may wait for a probe, or for three requests before it closes.
const QUEUE_IDLE: u64 = 20_000;

/// The uncommitted messages `M` of one scheduler's lanes `L`.
#[derive(Debug)]
pub(crate) struct Waits<L, M> {
    lanes: BTreeMap<L, Lane<M>>,
    running: BTreeMap<BatchId, Vec<(L, M)>>,
    /// The last mode that a log scheduler reported for each handler.
    modes: BTreeMap<Consumer, BatchMode>,
    idle_since: Option<u64>,
}

#[derive(Debug)]
struct Lane<M> {
    units: BTreeMap<M, Option<OrderKey>>,
    tried: BTreeSet<M>,
    /// Maps each ready message to the lane's newest at the time when it became ready.
    ready: BTreeMap<M, M>,
    /// Until when each announced message has had its turn.
    announced: BTreeMap<M, u64>,
    /// Each ready record, with the sub-lanes that have passed it.
    passers: BTreeSet<(M, u16)>,
    /// The running batches that occupy several of its sub-lanes.
    joint: BTreeSet<BatchId>,
    /// How many batches of other lanes have started while it could have.
    passed: usize,
    /// How many turns it may need for a batch. A sub-lane wastes one if others have taken the unordered records that it
    /// was queued for. Once the lane has no such record, each batch leaves one fewer of those sub-lanes queued.
    turns: usize,
}

impl<M: Copy + Ord> Lane<M> {
    fn new() -> Self {
        Self {
            units: BTreeMap::new(),
            tried: BTreeSet::new(),
            ready: BTreeMap::new(),
            announced: BTreeMap::new(),
            passers: BTreeSet::new(),
            joint: BTreeSet::new(),
            passed: 0,
            turns: 1,
        }
    }

    /// Returns whether a sub-lane may be occupied by records that are not its own: unordered ones, or a joint batch's.
    fn lends_sub_lanes(&self) -> bool {
        !self.joint.is_empty() || self.tried.iter().any(|message| self.units.get(message) == Some(&None))
    }

    fn push(&mut self, message: M, unit: Option<OrderKey>) {
        if unit.is_none() || !self.units.values().any(|other| *other == unit) {
            self.ready.insert(message, message);
        }
        self.units.insert(message, unit);
        if unit.is_none() {
            self.turns = SUB_LANES;
        }
    }

    fn remove(&mut self, message: M) {
        self.tried.remove(&message);
        self.ready.remove(&message);
        if let Some(unit @ Some(_)) = self.units.remove(&message)
            && let Some((next, _)) = self.units.iter().find(|(_, other)| **other == unit)
            && !self.tried.contains(next)
        {
            self.ready.extend(self.units.keys().next_back().map(|newest| (*next, *newest)));
        }
    }
}

impl<L: Copy + Ord + Debug, M: Copy + Ord + Debug> Waits<L, M> {
    pub(crate) fn new() -> Self {
        Self { lanes: BTreeMap::new(), running: BTreeMap::new(), modes: BTreeMap::new(), idle_since: None }
    }

    /// Checks whom a batch passes with its first message.
    fn check_passing(
        &mut self,
        (own, first): (L, M),
        sub_lane: Option<u16>,
        is_blocked: impl Fn(&L) -> bool,
    ) -> Checked {
        let Some(lane) = self.lanes.get_mut(&own).filter(|lane| !lane.tried.contains(&first)) else {
            return Ok(());
        };
        let is_lent = lane.lends_sub_lanes();
        let mut older = lane.ready.iter().filter(|(_, newest)| **newest < first).map(|(message, _)| *message);
        let passed = older.find(|message| match sub_lane {
            _ if lane.announced.contains_key(message) || lane.announced.contains_key(&first) => false,
            Some(sub_lane) if lane.units[message].or(lane.units[&first]).is_some() => {
                !is_lent && !lane.passers.insert((*message, sub_lane))
            }
            _ => true,
        });
        ensure(passed.is_none(), Invariant::BoundedWait, || {
            format!("{first:?} of {own:?} passes {passed:?}")
        })?;
        let lanes = self.lanes.len();
        for (id, lane) in self.lanes.iter_mut().filter(|(id, _)| !is_blocked(id)) {
            lane.passed += usize::from(lane.tried.is_empty() && !lane.ready.is_empty());
            ensure(lane.passed <= lanes * lane.turns, Invariant::BoundedWait, || {
                format!("other lanes keep passing {id:?}")
            })?;
        }
        if let Some(lane) = self.lanes.get_mut(&own)
            && lane.turns > 1
            && lane.units.values().all(Option::is_some)
        {
            lane.turns -= 1;
        }
        Ok(())
    }

    /// Checks whom an announced message passes.
    fn announce(&mut self, now: u64, (own, next): (L, M)) -> Checked {
        let Some(lane) = self.lanes.get_mut(&own) else { return Ok(()) };
        let is_passed =
            |(message, newest): &(&M, &M)| **newest < next && !lane.announced.contains_key(message);
        let passed = lane.ready.iter().find(is_passed).map(|(message, _)| *message);
        lane.announced.insert(next, now + MAX_CHAIN.0);
        ensure(passed.is_none(), Invariant::BoundedWait, || {
            format!("{next:?} is announced before {passed:?}")
        })
    }

    fn end_announcements(&mut self, now: u64) {
        self.lanes.values_mut().for_each(|lane| lane.announced.retain(|_, until| now < *until));
    }

    fn started(&mut self, batch: BatchId, messages: Vec<(L, M)>) {
        for (lane, message) in &messages {
            let Some(lane) = self.lanes.get_mut(lane) else { continue };
            lane.ready.remove(message);
            lane.tried.insert(*message);
            lane.passed = 0;
            if lane.lends_sub_lanes() {
                lane.passers.clear();
            }
        }
        self.running.insert(batch, messages);
    }

    fn finished(&mut self, batch: BatchId, outcome: Outcome, report: BatchReport) {
        let messages = self.running.remove(&batch).unwrap_or_default();
        for lane in self.lanes.values_mut() {
            lane.joint.remove(&batch);
        }
        if matches!(outcome, Outcome::Done | Outcome::Skipped) {
            for &(lane, message) in &messages[..messages.len().saturating_sub(report.postponed)] {
                self.remove(lane, message);
            }
        }
    }

    fn remove(&mut self, lane: L, message: M) {
        self.lanes.entry(lane).and_modify(|lane| lane.remove(message));
    }

    fn close(&mut self, is_closed: impl Fn(&L) -> bool) {
        self.lanes.retain(|lane, _| !is_closed(lane));
        self.lanes.values_mut().for_each(|lane| lane.passed = 0);
    }

    fn check_idle(&mut self, now: u64, limit: u64, may_start: impl Fn(&Lane<M>) -> bool) -> Checked {
        let is_idle = self.running.is_empty()
            && self.lanes.values().any(|lane| !lane.ready.is_empty() && may_start(lane));
        self.idle_since = self.idle_since.or(Some(now)).filter(|_| is_idle);
        let is_brief = self.idle_since.is_none_or(|since| now <= since + limit);
        ensure(is_brief, Invariant::BoundedWait, || format!("nothing runs, but messages are ready: {self:?}"))
    }
}

pub(crate) type LogWaits = Waits<(TopicPartition, Epoch), Offset>;

impl LogWaits {
    pub(crate) fn event<R>(&mut self, event: &Event<R>, order: Order, is_stopping: impl Fn() -> bool) {
        match *event {
            Event::Assigned { tp, epoch, .. } if !is_stopping() => {
                self.close(|(own, _)| *own == tp);
                self.lanes.insert((tp, epoch), Lane::new());
            }
            Event::Record { tp, epoch, offset, key, .. } => {
                let unit = if order == Order::Partition {
                    Some(OrderKey(0))
                } else {
                    order.unit(Some(OrderKey(0)), key)
                };
                let unit = unit.map(|OrderKey(hash)| OrderKey(hash % SUB_LANES as u64));
                self.lanes.entry((tp, epoch)).and_modify(|lane| lane.push(offset, unit));
            }
            Event::Finished { batch, outcome, report } => self.finished(batch, outcome, report),
            Event::Revoke { ref tps } | Event::Lost { ref tps } => {
                self.close(|(tp, _)| tps.contains(tp));
            }
            Event::Drain => self.close(|_| true),
            _ => {}
        }
    }

    /// Returns the handlers in serial mode that run a batch. Their lanes wait, while others use the free slots.
    fn blocked_handlers(&self) -> BTreeSet<Consumer> {
        let running = self.running.values().flatten().map(|((lane, _), _)| consumer(*lane));
        running.filter(|handler| self.modes.get(handler) == Some(&BatchMode::Turns)).collect()
    }

    pub(crate) fn actions<R>(&mut self, now: u64, actions: &[Action<R>]) -> Checked {
        for action in actions {
            match action {
                Action::Start(batch) => {
                    let lane = |part: usize| (batch.parts[part].tp, batch.parts[part].epoch);
                    let records: Vec<_> =
                        batch.records().map(|(part, record)| (lane(part), record.offset)).collect();
                    // A sub-lane also waits for its batch of a closed epoch.
                    if self.running.values().flatten().all(|(lane, _)| self.lanes.contains_key(lane)) {
                        let blocked = self.blocked_handlers();
                        self.check_passing(records[0], Some(batch.parts[0].sub_lane), |(lane, _)| {
                            blocked.contains(&consumer(*lane))
                        })?;
                    }
                    for part in batch.parts.iter().filter(|part| !part.joined.is_empty()) {
                        if let Some(lane) = self.lanes.get_mut(&(part.tp, part.epoch)) {
                            lane.joint.insert(batch.id);
                        }
                    }
                    self.started(batch.id, records);
                }
                Action::BatchMode { topic, mode } => {
                    self.modes.insert(*topic, *mode);
                }
                Action::Reassign { tp, .. } => self.close(|(own, _)| own == tp),
                Action::Stop { .. } => self.close(|_| true),
                _ => {}
            }
        }
        self.check_idle(now, 0, |lane| {
            // A failed record keeps its sub-lane. An unordered record can run in any other.
            let has_unordered = lane.ready.keys().any(|record| lane.units[record].is_none());
            now >= PROBATION_END
                && if has_unordered { lane.tried.len() < SUB_LANES } else { !lane.lends_sub_lanes() }
        })
    }
}

pub(crate) type QueueWaits = Waits<(), Ticket>;

impl QueueWaits {
    pub(crate) fn event(&mut self, event: &QueueEvent) {
        match *event {
            QueueEvent::Received(ref arrivals) => {
                let lane = self.lanes.entry(()).or_insert_with(Lane::new);
                for (ticket, arrival) in arrivals {
                    lane.push(*ticket, arrival.unit);
                    if arrival.failures > 0 {
                        lane.ready.remove(ticket);
                        lane.tried.insert(*ticket);
                    }
                }
            }
            QueueEvent::Finished { batch, outcome, report } => self.finished(batch, outcome, report),
            QueueEvent::Suspected { batch, .. } => drop(self.running.remove(&batch)),
            _ => {}
        }
    }

    pub(crate) fn actions(&mut self, now: u64, actions: &[QueueAction], knows_outage: bool) -> Checked {
        self.end_announcements(now);
        for action in actions {
            match action {
                QueueAction::Start(batch) => {
                    // A rescue goes first.
                    if batch.store.is_none() {
                        self.check_passing(((), batch.tickets[0]), None, |()| false)?;
                    }
                    self.started(batch.id, batch.tickets.iter().map(|ticket| ((), *ticket)).collect());
                }
                QueueAction::Forget(ticket) | QueueAction::Defer { ticket, .. } => self.remove((), *ticket),
                QueueAction::GiveBack(tickets) => tickets.iter().for_each(|ticket| self.remove((), *ticket)),
                QueueAction::Close(_) => self.close(|()| true),
                _ => {}
            }
        }
        for action in actions {
            if let QueueAction::Start(QueueBatch { next: Some(next), .. }) = action {
                self.announce(now, ((), *next))?;
            }
        }
        self.check_idle(now, QUEUE_IDLE, |_| !knows_outage)
    }
}
