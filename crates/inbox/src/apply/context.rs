use super::Job;
use super::read::DecodedMessage;
use crate::store::effects::PendingOutput;
use crate::store::leases::Lease;
use crate::store::progress::{TrackedPartition, Tracking};
use crate::store::{ClaimItem, ClaimRequest, Connections, Store};
use handstamp_core::message::Message;
use handstamp_flow::{Intent, NextOffset, Offset, Place, RetrySchedule};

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
    /// Whether the job only stores or parks messages, and so claims no key.
    pub(super) only_stores: bool,
    /// Whether the messages that it stores block later ones, which is needless if all messages are stored.
    pub(super) stored_block: bool,
    /// The schedule of `failed` dead letters.
    pub(super) retries: Option<RetrySchedule>,
    /// The initial version of an entity with no applied events.
    pub(super) start: Option<i64>,
    pub(super) job: &'a Job,
}

impl<'a, DB: Store> BatchContext<'a, DB> {
    /// Returns a message's partition and offset, if progress is tracked.
    pub(super) fn position(&self, message: &Message) -> Option<(&'a TrackedPartition, i64)> {
        Some((&self.tracking()?.partition, message.position()?.offset))
    }

    /// Returns a message's position for the transaction machine.
    pub(super) fn place(&self, message: &Message) -> Option<Place> {
        let (_, offset) = self.position(message)?;
        Some(Place { offset: Offset(offset), acknowledged: self.acknowledged() })
    }

    /// Returns a lower bound for the progress row's `next`. A smaller value means that the database lost commits.
    pub(super) fn acknowledged(&self) -> NextOffset {
        NextOffset(self.tracking().map_or(0, |tracking| tracking.acknowledged))
    }

    fn tracking(&self) -> Option<&'a Tracking> {
        self.job.tracking()
    }

    pub(super) fn claimed<'r>(&self, decoded: &'r DecodedMessage<'_>) -> ClaimItem<'r> {
        let offset = self.position(decoded.message).map(|(_, offset)| offset);
        ClaimItem {
            key: decoded.stored.as_deref(),
            offset,
            order_key: decoded.order_key.as_ref().or(decoded.unit_key.as_ref()).map(<[u8; 16]>::as_slice),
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
            partition: self.tracking().map(|tracking| &*tracking.partition),
            by_day: self.by_day,
            expects_new: self.expects_new,
            only_looks: self.only_stores,
            relied: self.tracking().map(|tracking| &tracking.ahead.relied),
            start: self.start,
            messages,
        }
    }
}

/// The state of a handler's external call, relative to the inbox transaction.
pub(super) enum CallPhase<DB: Store> {
    /// There is no external call. The handler runs inside the transaction.
    None,
    /// The call has not been made. The transaction checks whether the message is new.
    Before,
    /// The message is new, so the call should be made now.
    Due,
    /// The call is complete, and its effects are ready to write.
    Made {
        lease: Lease,
        effects: DB::Effects,
        /// The records to publish and the result to store.
        output: PendingOutput,
    },
}
