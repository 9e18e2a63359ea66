//! Handles input from the poll thread.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use tokio::time::Instant;

use super::{Driver, Membership};
use handstamp_flow::truncation::Anchor;
use handstamp_flow::{Epoch, Event, NextOffset, Offset, OrderKey, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_kafka::{Fetched, Input};

/// The delay before reopening partitions that librdkafka failed to assign.
const ASSIGN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The approximate overhead per record in bytes, for the scheduler's maps and the allocator.
const BOOKKEEPING: usize = 300;

impl<DB: Store> Driver<DB> {
    pub(super) fn handle_input(&mut self, input: Input) {
        match input {
            Input::Records(records) => {
                self.reporter.fetched();
                self.fetched(records);
            }
            Input::Positions(positions) => {
                for (tp, epoch, position) in positions {
                    if self.gate.position(tp, epoch, position) {
                        self.accept_position(tp, epoch, position);
                    }
                }
            }
            // The client has been told to leave.
            Input::Owned(_) if self.membership == Membership::Outside => {}
            Input::Owned(tps) => {
                self.membership = Membership::Joined;
                self.reporter.assigned(tps.len());
                if !tps.is_empty() && !self.shutdown.has_begun() {
                    // Discard any work left from an earlier assignment.
                    self.step(Event::Lost { tps: tps.clone() });
                    self.open(&tps);
                }
                self.report_state();
                // Report the join last: until its partitions are registered, the member would look like a healthy
                // standby.
                self.reporter.joined();
            }
            Input::Revoking { tps, released } => {
                self.reporter.revoking();
                let open: BTreeSet<TopicPartition> =
                    tps.iter().copied().filter(|tp| self.remove_partition(*tp)).collect_set();
                self.owned.revoking(open.clone(), released, Instant::now() + self.drain_limit);
                self.step(Event::Revoke { tps: open.into_iter().collect() });
            }
            Input::Lost(tps) => {
                self.reporter.lost(self.owned.has_other_than(&tps));
                for tp in &tps {
                    self.remove_partition(*tp);
                }
                self.owned.released(&tps);
                self.step(Event::Lost { tps });
            }
            Input::OffsetOutOfRange => {
                self.gate.suspect_all();
                self.start_checks();
            }
            Input::NotAssigned(tps) => {
                let owned: Vec<TopicPartition> =
                    tps.into_iter().filter(|tp| self.owned.contains(*tp)).collect();
                self.step(Event::Lost { tps: owned.clone() });
                self.open_after(ASSIGN_RETRY_DELAY, &owned);
            }
            Input::Error(error) => self.reporter.client_error(&error),
            Input::Closed => self.poll_thread_ended(),
        }
    }

    /// Hands records that have passed the truncation gate to the scheduler.
    pub(super) fn accept_records(&mut self, records: Vec<Fetched>) {
        for last in records.chunk_by(|a, b| (a.tp, a.epoch) == (b.tp, b.epoch)).filter_map(<[_]>::last) {
            let anchor = Anchor::from(last.id());
            self.rows.raise_anchor(last.tp, last.epoch, |_| Some(anchor));
        }
        let now = self.now();
        let events = records.into_iter().map(|record| Event::Record {
            tp: record.tp,
            epoch: record.epoch,
            offset: Offset(record.offset),
            key: record.message.ordering_key().map(order_key),
            bytes: record.message.expanded_size() + BOOKKEEPING,
            handle: record.message,
        });
        self.scheduler.step_all(now, events, &mut self.actions);
        self.perform();
    }

    pub(super) fn accept_position(&mut self, tp: TopicPartition, epoch: Epoch, position: i64) {
        self.rows.raise_anchor(tp, epoch, |anchor| Some(Anchor { end: position, ..anchor? }));
        self.step(Event::Position { tp, epoch, position: NextOffset(position) });
    }
}

/// Hashes a message key. The hash only needs to be stable within one process.
fn order_key(message_key: &[u8]) -> OrderKey {
    let mut hasher = DefaultHasher::new();
    message_key.hash(&mut hasher);
    OrderKey(hasher.finish())
}
