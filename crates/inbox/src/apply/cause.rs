//! The reasons and error texts of the messages that the inbox itself parks.

use crate::failure::Reason;
use handstamp_core::key::{EventTime, Key};
use handstamp_core::version::Stated;

/// Why a message is written to `dead_letters`: it failed, must wait, or is stored for later.
pub(super) struct ParkCause {
    pub(super) reason: Reason,
    pub(super) error: String,
    pub(super) attempts: u32,
}

/// Describes a key that was already applied with a different payload.
pub(super) fn collision(key: Option<&Key>, attempts: u32) -> ParkCause {
    let key = key.map(|key| format!(" {key}")).unwrap_or_default();
    let error = format!(
        "key{key} was already applied with another payload. If these are different events, fix the producer \
         to give each its own key; if they are the same event, set `on_collision = skip`"
    );
    ParkCause { reason: Reason::Collision, error, attempts }
}

/// Describes an event whose key may have been pruned, so that it could be a duplicate.
pub(super) fn late(event_time: Option<&EventTime>, attempts: u32) -> ParkCause {
    let cause = match event_time {
        Some(EventTime::Unreadable { error, .. }) => {
            format!("the event time is unusable ({error}) and keys have been pruned")
        }
        Some(EventTime::At(time)) => format!("the event ({time}) is older than pruned keys"),
        _ => "the event is older than pruned keys".to_owned(),
    };
    let error = format!(
        "{cause}, so it may already have been applied. Check, then apply it with `handstamp dlq replay` or \
         discard it with `handstamp dlq drop`. To avoid this, raise `retention` or set `on_late`"
    );
    ParkCause { reason: Reason::Late, error, attempts }
}

/// Describes a message blocked by an earlier dead letter with the same message key.
pub(super) fn blocked() -> ParkCause {
    let error = "blocked by an earlier dead letter with the same message key (`order = key`); replay that \
                 dead letter first";
    ParkCause { reason: Reason::Blocked, error: error.to_owned(), attempts: 0 }
}

/// Describes an event whose version another event already used.
pub(super) fn version_conflict(version: i64, attempts: u32) -> ParkCause {
    let error = format!(
        "version conflict: another event was already applied as version {version}, or it is the initial \
         version; if both events are valid, give them distinct versions or set `equal = apply`"
    );
    ParkCause { reason: Reason::Version, error, attempts }
}

/// The error for an early message that is returned to the caller instead of parked.
pub(super) const GIVEN_BACK: &str =
    "it comes before others of its sequence that are not applied yet: hand it in again after them";

/// Describes a message that is waiting for earlier versions in its sequence.
pub(super) fn early(consumer: &str, stated: &Stated) -> ParkCause {
    let (version, previous, entity) = (stated.number, stated.number - 1, hex::encode(stated.sequence_key()));
    let error = format!(
        "version {version} came before others of its sequence: it is applied after them, or once those that failed are \
         replayed or dropped. If they will never arrive, skip them with \
         `handstamp set-version {consumer} {entity} --as stored --to {previous} --reason gap`"
    );
    ParkCause { reason: Reason::Early, error, attempts: 0 }
}
