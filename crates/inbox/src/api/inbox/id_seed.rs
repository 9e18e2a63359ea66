//! Chooses what the ids of a message's events, jobs and timers derive from.
//!
//! Their consumers skip a repeated id, so two applied messages must never share a seed.

use sha2::{Digest as _, Sha256};

use crate::api::HandlerSpec;
use crate::waiting::digest;
use handstamp_core::message::Message;

#[derive(Debug)]
pub(super) enum IdSeed {
    /// The message's key, which no other event has.
    Key,
    /// A hash of the broker's copy of the message.
    Delivery([u8; 32]),
    /// Nothing tells the message from an equal one, so each id is new.
    None,
}

impl IdSeed {
    pub(super) fn of(spec: &HandlerSpec, message: &Message) -> Self {
        // A client's key starts a new request once it has expired.
        if spec.options.is_request || !spec.publishes {
            return Self::None;
        }
        if !spec.options.upsert || spec.key.is_event_id() {
            return Self::Key;
        }
        if message.position().is_none() && message.id().is_none() {
            return Self::None;
        }
        // A recreated topic repeats positions, and a producer may repeat ids.
        let position = message.position().map(ToString::to_string).unwrap_or_default();
        let place = format!("{position} {}", message.timestamp().unwrap_or_default());
        Self::Delivery(
            Sha256::new().chain_update(digest(message, None)).chain_update(place).finalize().into(),
        )
    }
}
