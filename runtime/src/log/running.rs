//! What the driver keeps about a batch until it ends.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use handstamp_core::message::Message;
use handstamp_flow::{BatchPart, LogBatch, Offset, TopicPartition};
use handstamp_inbox::apply::NextMessage;

pub(super) struct RunningBatch {
    /// The partition and sub-lane of its first record. The other partitions have the same topic.
    pub(super) tp: TopicPartition,
    pub(super) sub_lane: u16,
    /// The partition and offset of each record.
    pub(super) records: Vec<(i32, Offset)>,
    pub(super) is_shared: bool,
    pub(super) first: Arc<Message>,
    /// The record that its commit may claim, until another batch starts it.
    pub(super) next: Option<Arc<NextMessage>>,
    pub(super) attempt: u32,
    pub(super) started: Instant,
    cancel: watch::Sender<bool>,
}

impl RunningBatch {
    /// Also returns the signal that [`Self::cancel`] sends.
    pub(super) fn new(batch: &LogBatch<Arc<Message>>) -> (Self, watch::Sender<bool>) {
        let cancel = watch::Sender::new(false);
        let BatchPart { tp, sub_lane, ref records, .. } = batch.parts[0];
        let positions = batch.records().map(|(part, record)| (batch.parts[part].tp.partition, record.offset));
        let running = Self {
            tp,
            sub_lane,
            records: positions.collect(),
            is_shared: batch.parts.len() > 1 || !batch.parts[0].joined.is_empty(),
            first: Arc::clone(&records[0].handle),
            next: None,
            attempt: batch.attempt,
            started: Instant::now(),
            cancel: cancel.clone(),
        };
        (running, cancel)
    }

    pub(super) fn cancel(&mut self) {
        self.cancel.send_replace(true);
    }
}
