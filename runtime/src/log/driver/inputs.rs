use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Driver;
use crate::notice::Notice;
use handstamp_flow::truncation::Anchor;
use handstamp_flow::{Epoch, Event, NextOffset, Offset, OrderKey, TopicPartition};
use handstamp_inbox::store::Store;
use handstamp_kafka::{ClientError, Fetched, Input};
use handstamp_ops::metrics::Rebalance;

/// The delay before reopening partitions that librdkafka failed to assign.
const ASSIGN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The approximate overhead per record in bytes, for the scheduler's maps and the allocator.
const BOOKKEEPING: usize = 300;

/// Handles input from the poll thread.
impl<DB: Store> Driver<DB> {
    pub(super) fn handle_input(&mut self, input: Input) {
        match input {
            Input::Records(records) => {
                self.log.broker_responded();
                self.fetched(records);
            }
            Input::Positions(positions) => {
                for (tp, epoch, position) in positions {
                    if self.gate.position(tp, epoch, position) {
                        self.accept_position(tp, epoch, position);
                    }
                }
            }
            Input::Owned(tps) => {
                self.has_joined = true;
                self.access.group_accepted();
                self.metrics.rebalanced(Rebalance::Assigned);
                self.log.owned(tps.len());
                if !tps.is_empty() && !self.stopping {
                    // Discard any work left from an earlier assignment.
                    self.step(Event::Lost { tps: tps.clone() });
                    self.open(&tps);
                }
                self.report_state();
                // Report the join last: until its partitions are registered, the member would look like a healthy
                // standby.
                self.health.update(|health| health.joined(&self.group));
            }
            Input::Revoking { tps, released } => {
                self.metrics.rebalanced(Rebalance::Revoked);
                let open: BTreeSet<TopicPartition> =
                    tps.iter().copied().filter(|tp| self.remove_partition(*tp)).collect();
                self.owned.revoking(open.clone(), released, Instant::now() + self.drain_limit);
                self.step(Event::Revoke { tps: open.into_iter().collect() });
            }
            Input::Lost(tps) => {
                self.metrics.rebalanced(Rebalance::Lost);
                self.access.group_lost();
                self.health.update(|health| health.evicted(&self.group));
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
            Input::Error(client_error) => {
                if let ClientError::Rebuilt { error } = &client_error {
                    self.metrics.rebuilt();
                    let (group, error) = (Arc::clone(&self.group), error.clone());
                    self.observers.notify(&Notice::ClientRebuilt { group, error });
                }
                if let ClientError::Denied(denial) = &client_error {
                    self.access.denied(denial, Instant::now().into_std());
                }
                self.log.client_error(&client_error);
            }
            Input::Closed => self.poll_thread_ended(),
        }
    }

    /// Hands records that have passed the truncation gate to the scheduler.
    pub(super) fn accept_records(&mut self, records: Vec<Fetched>) {
        for last in records.chunk_by(|a, b| (a.tp, a.epoch) == (b.tp, b.epoch)).filter_map(<[_]>::last) {
            let anchor = Anchor::from(last.id());
            self.raise_anchors(last.tp, last.epoch, |_| Some(anchor));
        }
        let now = self.now();
        let events = records.into_iter().map(|record| Event::Record {
            tp: record.tp,
            epoch: record.epoch,
            offset: Offset(record.offset),
            key: record.message.key().filter(|_| self.by_key[usize::from(record.tp.topic)]).map(order_key),
            bytes: record.message.size() + BOOKKEEPING,
            handle: record.message,
        });
        self.scheduler.step_all(now, events, &mut self.actions);
        self.perform();
    }

    pub(super) fn accept_position(&mut self, tp: TopicPartition, epoch: Epoch, position: i64) {
        self.raise_anchors(tp, epoch, |anchor| Some(Anchor { end: position, ..anchor? }));
        self.step(Event::Position { tp, epoch, position: NextOffset(position) });
    }

    /// Advances a partition's anchors. Call this before the scheduler sees the offsets, so that progress never passes
    /// the anchors.
    fn raise_anchors(
        &mut self,
        tp: TopicPartition,
        epoch: Epoch,
        new: impl Fn(Option<Anchor>) -> Option<Anchor>,
    ) {
        for row in self.rows.get_mut(&(tp, epoch)).into_iter().flatten() {
            row.anchor = row.anchor.max(new(row.anchor));
        }
    }

    /// Removes a partition that this worker no longer owns. Returns whether it was open.
    pub(super) fn remove_partition(&mut self, tp: TopicPartition) -> bool {
        let open = self.owned.remove(tp);
        self.gate.close(tp);
        self.metrics.closed(tp);
        let topic = self.topics.name(tp);
        self.health.update(|health| health.closed(&self.group, topic, tp.partition));
        if open {
            let (group, topic) = (Arc::clone(&self.group), Arc::clone(self.topics.name(tp)));
            self.observers.notify(&Notice::PartitionEnded { group, topic, partition: tp.partition });
        }
        open
    }
}

/// Hashes a message key. The hash only needs to be stable within one process.
fn order_key(message_key: &[u8]) -> OrderKey {
    let mut hasher = DefaultHasher::new();
    message_key.hash(&mut hasher);
    OrderKey(hasher.finish())
}
