//! The reasons and error texts of the messages that the inbox itself parks.

use crate::failure::Reason;
use handstamp_core::key::{EventTime, Key, KeySource};
use handstamp_core::version::EntityVersion;
use handstamp_flow::WrittenVersion;

/// Why a message is written to `dead_letters`: it failed, must wait, or is stored for later.
pub(super) struct ParkCause {
    pub(super) reason: Reason,
    pub(super) error: String,
    pub(super) attempts: u32,
}

/// Describes a key that was already applied with a different payload.
pub(super) fn collision(source: &KeySource, key: Option<&Key>, attempts: u32) -> ParkCause {
    let key = key.map_or_default(|key| format!(" {}", key.readable()));
    let advice = if source.has_debezium() {
        "If these are different rows, they share a message key: remove `message.key.columns` or the transform that \
         sets the key"
    } else {
        "If these are different events, fix the producer to give each its own event key; if they are the same event, name \
         the members that vary in `volatile`, which applies to keys stored from then on, or set `on_collision = skip`"
    };
    let error = format!("key{key} was already applied with another payload, message key or tenant. {advice}");
    ParkCause { reason: Reason::Collision, error, attempts }
}

/// Describes an event whose key may have been pruned, so that it could be a duplicate.
pub(super) fn late(event_time: Option<&EventTime>, attempts: u32) -> ParkCause {
    let cause = match event_time {
        Some(EventTime::Unreadable { error, .. }) => {
            format!("the event time is unusable ({error}) and keys have been pruned")
        }
        Some(EventTime::At(time)) => {
            format!("the event ({}) is older than pruned keys", date(i128::from(*time) * 1_000_000))
        }
        _ => "the event is older than pruned keys".to_owned(),
    };
    let error = format!(
        "{cause}, so it may already have been applied. Check, then apply it with `handstamp dlq replay` or \
         discard it with `handstamp dlq drop`. To avoid this, raise `retention` or set `on_late`"
    );
    ParkCause { reason: Reason::Late, error, attempts }
}

/// Describes a message that may repeat the one in the row `earlier`, or one whose call was made in another spelling.
pub(super) fn resent(earlier: Option<i64>, attempts: u32) -> ParkCause {
    let cause = match earlier {
        Some(earlier) => format!("dead letter {earlier} had this event, and was dropped or rejected"),
        None => "this event's call may have been made, with other quotes around its source or id".to_owned(),
    };
    let error = format!("{cause}. If this resend is wanted, replay it by its ID; otherwise drop it");
    ParkCause { reason: Reason::Resent, error, attempts }
}

/// Ends the error of a blocked message that could not be read, and so was not checked for lateness.
pub(super) const IS_UNREAD: &str = "; it could not be read either";

/// Describes a message blocked by an earlier dead letter with the same message key.
pub(super) fn blocked(is_unread: bool) -> ParkCause {
    let error = "blocked by an earlier dead letter with the same message key; replay that \
                 dead letter first";
    ParkCause {
        reason: Reason::Blocked,
        error: [error, if is_unread { IS_UNREAD } else { "" }].concat(),
        attempts: 0,
    }
}

/// Describes an event whose version another event already used.
pub(super) fn version_conflict(stated: WrittenVersion, attempts: u32) -> ParkCause {
    let version = readable(stated);
    let error = format!(
        "version conflict: another event was already applied as version {version}, or it is the initial \
         version; if both events are valid, give them distinct versions or set `equal = apply`"
    );
    ParkCause { reason: Reason::Version, error, attempts }
}

/// Describes an event whose version is written in another form than its entity's last one.
pub(super) fn form_conflict(stated: WrittenVersion, last: WrittenVersion, attempts: u32) -> ParkCause {
    let error = format!(
        "version {} has another form than the entity's last version, {}. `handstamp dlq replay` applies it only if \
         both are times and it is the later one. Drop an older event. A change between a counter and a time needs a \
         new field",
        readable(stated),
        readable(last)
    );
    ParkCause { reason: Reason::Version, error, attempts }
}

fn readable(WrittenVersion { form, number }: WrittenVersion) -> String {
    if form.is_date() { date(number.into()) } else { number.to_string() }
}

/// A message that arrived before an earlier version of its entity.
pub(super) struct Gap<'a> {
    pub(super) stated: &'a EntityVersion,
    /// The first version that has not been applied.
    pub(super) missing: i64,
}

impl Gap<'_> {
    fn summary(&self) -> String {
        let version = self.stated.number;
        // A later message of the same batch may have filled the gap.
        let missing = self.missing.min(version - 1);
        format!("sequence gap: version {version} of its entity is waiting for version {missing}")
    }

    /// Describes the message when it is returned to the caller.
    pub(super) fn returned(&self) -> String {
        format!("{}; resubmit this message after the earlier versions", self.summary())
    }

    /// Describes the message when it is parked.
    pub(super) fn parked(&self) -> ParkCause {
        let error = format!(
            "{}. It runs once all earlier versions are applied or dropped. If they will never arrive, `handstamp dlq show` \
             prints the command that skips them",
            self.summary()
        );
        ParkCause { reason: Reason::Early, error, attempts: 0 }
    }
}

/// Formats Unix nanoseconds as an RFC 3339 timestamp.
fn date(nanoseconds: i128) -> String {
    handstamp_core::utc::rfc3339(nanoseconds).unwrap_or_else(|| "a date out of range".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_event_shows_its_date() {
        let error = late(Some(&EventTime::At(1_700_000_000_071)), 1).error;
        assert!(error.starts_with("the event (2023-11-14T22:13:20.071Z) is older"), "{error}");
    }
}
