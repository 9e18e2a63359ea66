use crate::{Fingerprint, Place, TransactionTask, Version};

/// The properties of one decoded message in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchEntry {
    /// What to do with the message if it is new.
    pub intent: Intent,
    /// The message's position, if its progress is tracked.
    pub place: Option<Place>,
    /// The index of the batch's first message with the same key, possibly this one. `None` without a key.
    pub key: Option<usize>,
    /// The index of the batch's first message with the same ordering key, possibly this one. `None` without one.
    pub order: Option<usize>,
    /// The payload hash, or `None` if collisions are not checked.
    pub fingerprint: Option<Fingerprint>,
    /// The entity and its version, or `None` if versions are not checked.
    pub version: Option<Version>,
}

/// What to do with a message, as determined by decoding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Intent {
    /// Call the handler.
    Apply,
    /// Write a dead letter, because the message is unreadable or has run out of attempts.
    Park,
    /// Persist the message, so that a worker calls the handler later.
    Store,
    /// Skip a tombstone, because the handler or the key needs a payload.
    Skip,
    /// Skip a message that does not match the handler's `when` filter.
    FilterOut,
}

impl Intent {
    pub(crate) fn task(self) -> Option<TransactionTask> {
        match self {
            Self::Apply => Some(TransactionTask::Apply),
            Self::Park | Self::Store => Some(TransactionTask::Park),
            Self::Skip | Self::FilterOut => None,
        }
    }
}
