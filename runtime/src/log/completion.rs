//! Results that spawned tasks send to the driver.

use std::sync::Arc;

use uuid::Uuid;

use super::admission::Verdict;
use super::ownership::Ticket;
use super::start_error::StartError;
use crate::batch::BatchResult;
use handstamp_flow::truncation::{Anchor, LogRange};
use handstamp_flow::{BatchId, Check, Epoch, Idle, LaneStart, NextOffset, Saved, TopicPartition};
use handstamp_inbox::consumers::progress::TrackedPartition;
use handstamp_inbox::db::ConsumerId;
use handstamp_kafka::LookupError;

/// The result of one spawned task.
pub(super) enum Completion {
    Batch(BatchId, BatchResult),
    Saved(Vec<Saved>),
    Committed(Vec<(TopicPartition, Epoch, NextOffset)>, Result<(), LookupError>),
    Admission(Result<Verdict, StartError>),
    /// The number of the members for which the worker may be waiting. `None` if the request failed.
    OtherMembers(Option<usize>),
    /// The group turned out to belong to another database after the worker had joined.
    ForeignGroup,
    Resolved(ResolvedStarts),
    /// The client gets no answers, but a new one does.
    Wedged,
    TopicIds(Vec<Option<Uuid>>),
    /// For each topic, whether describing it was denied. `None` if the request failed.
    AccessProbed(Option<Vec<bool>>),
    /// Whether a log still has what was accepted from it.
    Checked(Check, Result<bool, StartError>),
    CheckRoundEnded,
    Probed(Vec<(Idle, Result<LogRange, LookupError>)>),
}

/// A lane's progress row.
#[derive(Clone, Debug)]
pub(super) struct ProgressRow {
    pub(super) consumer: ConsumerId,
    pub(super) partition: Arc<TrackedPartition>,
    /// The newest record fetched in this epoch or before it.
    pub(super) anchor: Option<Anchor>,
}

/// The result of one attempt to resolve start offsets.
pub(super) struct ResolvedStarts {
    pub(super) ticket: Ticket,
    pub(super) outcomes: Vec<(TopicPartition, StartOutcome)>,
    /// Why some partitions are unresolved. The resolver keeps retrying them.
    pub(super) error: Option<StartError>,
    /// Rows that were rewound after log truncation, each with its message.
    pub(super) rewound: Vec<(TopicPartition, String)>,
}

/// A partition's start offset, or the reason for halting it.
pub(super) enum StartOutcome {
    /// `deleted` counts the offsets that Kafka deleted before they were read.
    Start {
        offset: i64,
        leader_epoch: i32,
        deleted: u64,
        lane: OpenLane,
        notes: Vec<String>,
    },
    Halted(String),
}

/// A lane's progress row and its initial scheduler state.
#[derive(Clone)]
pub(super) struct OpenLane {
    pub(super) row: ProgressRow,
    pub(super) start: LaneStart,
    /// Whether the log has records beyond the row's watermark.
    pub(super) has_backlog: bool,
}
