//! The messages that are received and not yet committed, and which of them can run.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::{Arrival, ParkReason, Ticket};
use crate::handler::batcher::Batcher;
use crate::handler::retry::RetryState;
use crate::{Millis, OrderKey};

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) arrival: Arrival,
    /// How often the broker has delivered it, if that is known. This includes redeliveries while it is in flight.
    pub(super) deliveries: Option<u32>,
    pub(super) received: Millis,
    /// When its deadline was last set.
    pub(super) extended: Millis,
    pub(super) retry: RetryState,
    /// When it first failed on its own.
    pub(super) retrying_since: Option<Millis>,
    /// The reason to give once `retry` says to park it.
    pub(super) park_reason: ParkReason,
    /// `None` until the stored count has been read.
    pub(super) crashes: Option<u32>,
    /// Whether it shares no batch with other messages.
    pub(super) runs_alone: bool,
    /// When its handler may be called again.
    pub(super) retry_at: Millis,
    /// Whether it is to be stored in the database. If so, its predecessors are too.
    pub(super) is_rescued: bool,
    pub(super) is_running: bool,
    /// Since when it has waited for a batch. `None` once this scheduler has begun to count its failures.
    pub(super) unstarted_since: Option<Millis>,
    predecessor: Option<Ticket>,
    successor: Option<Ticket>,
}

impl Entry {
    pub(super) fn is_retry(&self) -> bool {
        (self.retry.is_retry() || (self.arrival.is_failing && !self.retry.park)) && !self.is_rescued
    }

    /// Returns whether its next batch stores it. Parking it is as safe.
    pub(super) fn is_stored_next(&self) -> bool {
        self.is_rescued && !self.retry.park
    }
}

/// A message that is being retried, and those behind it.
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingUnit {
    pub(super) since: Millis,
    pub(super) retry_at: Millis,
    /// Whether it is ordered, and backs off after a failure of its own.
    pub(super) is_failing_key: bool,
    pub(super) last: Ticket,
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// Each unit is a linked list, of which only the head can be ready or waiting.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) entries: BTreeMap<Ticket, Entry>,
    pub(super) bytes: usize,
    /// How many of them are rescued.
    pub(super) rescued: usize,
    tails: HashMap<OrderKey, Ticket>,
    /// The messages that can be tried for the first time, parked or stored.
    pub(super) ready: BTreeSet<Ticket>,
    /// The retries that are due, longest first.
    pub(super) retries: VecDeque<Ticket>,
    waiting: BTreeSet<(Millis, Ticket)>,
    /// When each message that is being retried first had to wait.
    waiting_since: BTreeMap<Ticket, Millis>,
    last_unit: Option<OrderKey>,
    /// Whether the queue is known not to be a single ordering unit.
    pub(super) has_seen_several_units: bool,
}

impl Backlog {
    pub(super) fn push(&mut self, now: Millis, ticket: Ticket, arrival: Arrival) {
        let predecessor = arrival.unit.and_then(|unit| self.tails.insert(unit, ticket));
        self.has_seen_several_units |=
            arrival.unit.is_none_or(|unit| self.last_unit.replace(unit).is_some_and(|last| last != unit));
        self.bytes += arrival.bytes;
        self.entries.insert(
            ticket,
            Entry {
                arrival,
                deliveries: arrival.deliveries.or((!arrival.redelivered).then_some(1)),
                received: now,
                extended: now,
                retry: RetryState::after(arrival.failures),
                retrying_since: None,
                park_reason: ParkReason::Failed,
                crashes: (!arrival.redelivered).then_some(0),
                runs_alone: arrival.malformed,
                retry_at: now,
                is_rescued: false,
                is_running: false,
                unstarted_since: Some(now),
                predecessor,
                successor: None,
            },
        );
        match predecessor.and_then(|predecessor| self.entries.get_mut(&predecessor)) {
            Some(predecessor) => predecessor.successor = Some(ticket),
            None => self.make_ready(ticket),
        }
    }

    fn make_ready(&mut self, ticket: Ticket) {
        match self.entries.get(&ticket) {
            Some(entry) if entry.is_retry() => self.retries.push_back(ticket),
            Some(_) => drop(self.ready.insert(ticket)),
            None => {}
        }
    }

    /// Starts a batch with the ready message `first`, followed by the oldest messages that can run with it.
    ///
    /// A batch blocks the units that it touches, so it takes only its share of them and leaves the rest to the other
    /// `slots`.
    pub(super) fn take(
        &mut self,
        first: Ticket,
        mut limit: usize,
        max_bytes: usize,
        slots: usize,
        batcher: &Batcher<Ticket>,
    ) -> Vec<Ticket> {
        self.retries.retain(|retry| *retry != first);
        let group = self.entries[&first].arrival.group;
        let mut heads_from = first;
        let (mut units, max_units) = (0, self.tails.len().div_ceil(slots).max(1));
        let (mut batch, mut bytes, mut successors) = (Vec::new(), 0, BTreeSet::new());
        let (mut next, stores) = (Some(first), self.entries[&first].is_stored_next());
        while let Some((ticket, entry)) =
            next.and_then(|ticket| Some((ticket, self.entries.get_mut(&ticket)?)))
        {
            let is_alone =
                entry.runs_alone || entry.retry.park || entry.retry.failures > 0 || entry.crashes > Some(0);
            limit = if is_alone { 1 } else { limit.min(batcher.rerun_limit(ticket).unwrap_or(limit)) };
            bytes += entry.arrival.bytes;
            if !batch.is_empty()
                && (batch.len() >= limit || bytes > max_bytes || entry.is_stored_next() != stores)
            {
                break;
            }
            entry.is_running = true;
            batch.push(ticket);
            units += usize::from(self.ready.remove(&ticket) && entry.arrival.unit.is_some());
            successors.remove(&ticket);
            successors.extend(entry.successor);
            let mut heads = self.ready.range(heads_from..).take_while(|_| units < max_units);
            let head = heads.find(|head| self.entries[head].arrival.group == group);
            heads_from = head.copied().unwrap_or(Ticket(u64::MAX));
            next = head.into_iter().chain(successors.first()).min().copied();
        }
        batch
    }

    /// Removes the head of a unit, and makes its successor ready.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Entry> {
        let entry = self.entries.remove(&ticket)?;
        self.ready.remove(&ticket);
        if entry.is_retry() {
            self.retries.retain(|retry| *retry != ticket);
        }
        self.waiting_since.remove(&ticket);
        self.bytes -= entry.arrival.bytes;
        self.rescued -= usize::from(entry.is_rescued);
        if let Some(successor) = entry.successor {
            self.entries.entry(successor).and_modify(|next| next.predecessor = None);
            self.make_ready(successor);
        } else if let Some(unit) = entry.arrival.unit {
            self.tails.remove(&unit);
        }
        Some(entry)
    }

    /// Returns a message and its successors.
    pub(super) fn unit_from(&self, first: Ticket) -> impl Iterator<Item = Ticket> {
        std::iter::successors(Some(first), |ticket| self.entries[ticket].successor)
    }

    /// Makes a message ready at `at`, unless it is behind another.
    pub(super) fn schedule(&mut self, ticket: Ticket, at: Millis) {
        if self.entries.get(&ticket).is_some_and(|entry| entry.predecessor.is_none()) {
            self.waiting.insert((at, ticket));
        }
    }

    pub(super) fn wake(&mut self, now: Millis) {
        while let Some(&(at, ticket)) = self.waiting.first()
            && at <= now
        {
            self.waiting.pop_first();
            self.make_ready(ticket);
        }
    }

    /// Marks a message and its predecessors as rescued, and ends their retry delay. Returns those that were not.
    pub(super) fn rescue(&mut self, ticket: Ticket) -> Vec<Ticket> {
        let (mut rescued, mut next) = (Vec::new(), Some(ticket));
        while let Some(ticket) = next
            && let Some(entry) = self.entries.get_mut(&ticket).filter(|entry| !entry.is_rescued)
        {
            (entry.is_rescued, next) = (true, entry.predecessor);
            if next.is_none() && !entry.is_running {
                self.waiting.retain(|(_, waiting)| *waiting != ticket);
                self.ready.insert(ticket);
                self.retries.retain(|retry| *retry != ticket);
            }
            rescued.push(ticket);
        }
        self.rescued += rescued.len();
        rescued
    }

    /// Records that a message, which is the first of its unit, must be retried.
    pub(super) fn set_waiting(&mut self, ticket: Ticket, now: Millis) {
        self.waiting_since.entry(ticket).or_insert(now);
    }

    pub(super) fn waiting_units(&self, now: Millis) -> impl Iterator<Item = WaitingUnit> {
        self.waiting_since.iter().filter_map(move |(&first, &since)| {
            let head = self.entries.get(&first).filter(|head| head.is_retry())?;
            let is_failing_key = head.arrival.unit.is_some()
                && head.retrying_since.is_some()
                && !head.is_running
                && head.retry_at > now;
            let mut unit = WaitingUnit {
                since,
                retry_at: head.retry_at,
                is_failing_key,
                last: first,
                messages: 0,
                bytes: 0,
            };
            for ticket in self.unit_from(first) {
                unit.last = ticket;
                unit.messages += 1;
                unit.bytes += self.entries[&ticket].arrival.bytes;
            }
            Some(unit)
        })
    }

    pub(super) fn next_wakeup(&self) -> Option<Millis> {
        self.waiting.first().map(|(at, _)| *at)
    }
}
