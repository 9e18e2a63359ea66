use std::sync::Arc;

use super::read::DecodedMessage;
use super::units::BatchUnits;
use super::{Batch, Origin, WaitingOrigin};
use crate::api::Store;
use crate::api::effects::PendingOutput;
use crate::calls::Lease;
use crate::transaction::Connections;
use crate::transaction::claim::{ClaimItem, ClaimRequest};
use handstamp_core::message::Message;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::{Coordination, Intent, NextOffset, Offset, Place, RetrySchedule};

/// The context shared by all messages in a batch.
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub(super) struct BatchContext<'a, DB: Store> {
    pub(super) connections: &'a Connections<DB>,
    pub(super) consumer: &'static str,
    pub(super) key_definition: &'a str,
    /// Whether the consumer stores its keys in daily tables.
    pub(super) by_day: bool,
    /// Whether the claim may fail with a unique violation if a key is not new.
    pub(super) expects_new: bool,
    /// Whether the batch only stores or parks messages, and so claims no key.
    pub(super) only_stores: bool,
    /// Whether the messages that it stores block later ones, which is needless if all messages are stored.
    pub(super) stored_block: bool,
    /// Whether a statement after the claim looks for other spellings of its keys.
    pub(super) has_spellings: bool,
    /// The schedule of `failed` dead letters.
    pub(super) retries: Option<RetrySchedule>,
    /// The initial version of an entity with no applied events.
    pub(super) start: Option<i64>,
    pub(super) batch: &'a Batch,
    pub(super) units: BatchUnits,
}

impl<'a, DB: Store> BatchContext<'a, DB> {
    /// Returns a message's partition and offset, if progress is tracked.
    pub(super) fn position(&self, message: &Message) -> Option<(&'a TrackedPartition, i64)> {
        let Place { part, offset, .. } = self.place(message)?;
        Some((&self.batch.partitions()[part].partition, offset.0))
    }

    /// Returns a message's position for the transaction machine.
    pub(super) fn place(&self, message: &Message) -> Option<Place> {
        let (position, partitions) = (message.position()?, self.batch.partitions());
        let part =
            partitions.iter().position(|tracking| tracking.partition.partition == position.partition)?;
        Some(Place {
            part,
            offset: Offset(position.offset),
            acknowledged: NextOffset(partitions[part].acknowledged),
        })
    }

    pub(super) fn claimed<'r>(&self, decoded: &'r DecodedMessage<'_>) -> ClaimItem<'r> {
        ClaimItem {
            key: decoded.stored.as_deref(),
            event_key: decoded.stored.as_deref(),
            place: self.place(decoded.message),
            order_key: decoded.order_key.as_ref().map(<[u8; 16]>::as_slice),
            unit_key: decoded.unit_key.as_ref().map(<[u8; 16]>::as_slice),
            fingerprint: decoded.fingerprint,
            event_time: decoded.prunable_time(),
            entity: decoded.version.as_ref().map(|version| &*version.entity),
            applies: decoded.intent == Intent::Apply,
        }
    }

    pub(super) fn request<'c>(&'c self, messages: &'c [ClaimItem<'c>]) -> ClaimRequest<'c> {
        ClaimRequest {
            consumer: self.consumer,
            definition: self.key_definition,
            partitions: self.batch.partitions(),
            by_day: self.by_day,
            expects_new: self.expects_new,
            is_lookup: self.only_stores,
            starts_batch: self.batch.coordination != Some(Coordination::Serial)
                && !self.only_stores
                && !self.has_spellings
                && messages.len() > 1
                && messages.iter().all(|message| message.entity.is_none() && message.event_time.is_none()),
            start: self.start,
            units: self.units.shared(),
            job: self.batch.waiting().and_then(WaitingOrigin::only_job),
            checks_server: matches!(self.batch.origin, Origin::Queue(_)),
            messages,
        }
    }
}

/// The state of a handler's external call, relative to the inbox transaction.
pub(super) enum CallPhase<DB: Store> {
    /// There is no external call. The handler runs inside the transaction.
    None,
    /// The calls have not been made. The transaction checks for each message whether it is new, so that its call is due.
    Before { due: Vec<bool> },
    /// Each message's call is complete.
    Made(Vec<Arc<MadeCall<DB>>>),
}

/// A call whose effects are ready to write.
pub(super) struct MadeCall<DB: Store> {
    pub(super) lease: Lease,
    pub(super) effects: DB::Effects,
    /// The records to publish and the result to store.
    pub(super) output: PendingOutput,
    /// The span whose trace those records continue.
    pub(super) span: tracing::Span,
}
