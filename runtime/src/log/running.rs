//! What the driver keeps about a batch until it ends.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use handstamp_core::message::Message;
use handstamp_flow::{Job, JobPart, LaneId, Offset};

pub(super) struct RunningJob {
    /// The lane and sub-lane of its first record. The other lanes have the same topic and handler.
    pub(super) lane: LaneId,
    pub(super) sub_lane: u16,
    /// The partition and offset of each record.
    pub(super) records: Vec<(i32, Offset)>,
    pub(super) is_shared: bool,
    pub(super) first: Arc<Message>,
    pub(super) attempt: u32,
    pub(super) started: Instant,
    cancel: watch::Sender<bool>,
}

impl RunningJob {
    /// Also returns the signal that [`Self::cancel`] sends.
    pub(super) fn new(job: &Job<Arc<Message>>) -> (Self, watch::Sender<bool>) {
        let cancel = watch::Sender::new(false);
        let JobPart { lane, sub_lane, ref records, .. } = job.parts[0];
        let positions =
            job.records().map(|(part, record)| (job.parts[part].lane.tp.partition, record.offset));
        let running = Self {
            lane,
            sub_lane,
            records: positions.collect(),
            is_shared: job.parts.len() > 1 || !job.parts[0].joined.is_empty(),
            first: Arc::clone(&records[0].handle),
            attempt: job.attempt,
            started: Instant::now(),
            cancel: cancel.clone(),
        };
        (running, cancel)
    }

    pub(super) fn cancel(&mut self) {
        self.cancel.send_replace(true);
    }
}
