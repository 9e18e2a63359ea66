//! What an operator can do on some brokers. The cases that need these run only if `tests!` names them.

use super::TestQueue;
use handstamp_core::message::Message;
use handstamp_core::source::async_trait;

/// A queue that can be purged.
#[async_trait]
pub trait CanPurge: TestQueue {
    /// Removes every waiting message.
    async fn purge(&self);
}

/// A queue whose messages can expire.
#[async_trait]
pub trait CanExpire: TestQueue {
    /// Publishes messages, and waits until they have expired. Later ones must not expire.
    async fn publish_expired(&self, messages: &[Message]);
}

/// A queue that has a filter at the broker.
#[async_trait]
pub trait CanFilter: TestQueue {
    /// Changes the filter to exclude this message, and publishes it. `event_id` is its header of that name.
    async fn publish_excluded(&self, event_id: &str, message: Message);
}

/// A log that is read through a consumer group.
#[async_trait]
pub trait CanDeleteGroup: TestQueue {
    /// Deletes the group, but no message.
    async fn delete_group(&self);
}
