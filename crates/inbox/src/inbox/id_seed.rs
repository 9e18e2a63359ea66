//! Chooses what the ids of a message's events, jobs and timers derive from.
//!
//! Their consumers skip a repeated id, so two applied messages must never share a seed.

use sha2::{Digest as _, Sha256};

use crate::apply::HandlerSpec;
use crate::store::dead_letters::digest;
use handstamp_core::message::Message;

#[derive(Debug)]
pub(super) enum IdSeed {
    /// The message's key, which the inbox lets through once.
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
        if !spec.options.upsert || spec.key.has_position() {
            return Self::Key;
        }
        let place = match (message.position(), message.id()) {
            // The timestamp tells a recreated topic's records apart.
            (Some(position), _) => format!("{position} {}", message.timestamp().unwrap_or_default()),
            (None, Some(id)) => id.to_owned(),
            (None, None) => return Self::None,
        };
        Self::Delivery(
            Sha256::new().chain_update(digest(message, None)).chain_update(place).finalize().into(),
        )
    }
}
