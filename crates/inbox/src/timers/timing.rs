//! A timer's recipient, name and due time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::{NoContext, Timestamp, Uuid};

use handstamp_schedule::Schedule;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    Consumer(String),
    Topic { destination: String, topic: String },
}

pub(crate) fn invalid(text: String) -> sqlx::Error {
    sqlx::Error::Encode(text.into())
}

/// Keeps a name well within the size of an index entry.
const MAX_NAME_BYTES: usize = 512;

/// A thousand years. A larger value is a mistake of units, and could overflow a date.
const MAX_MS: i64 = 1_000 * 365 * 86_400_000;

/// Identifies a named [`Timer`](crate::api::follow_up::Timer), for `cancel_timer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimerName {
    pub(crate) recipient: Recipient,
    pub(crate) name: String,
}

pub(crate) fn check_name(name: &str) -> sqlx::Result<()> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains('\0') {
        return Err(invalid(format!("a timer's name must have 1 to {MAX_NAME_BYTES} bytes, and no NUL")));
    }
    Ok(())
}

/// When a timer fires, and how it treats another with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timing {
    pub(crate) due: Due,
    pub(crate) name: Option<String>,
    pub(crate) if_absent: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Once(DueTime),
    Repeats(Schedule),
}

impl Timing {
    /// `has_id` says whether the user chose the id of its job or event.
    pub(crate) fn check(&self, has_id: bool) -> sqlx::Result<()> {
        self.name.as_deref().map(check_name).transpose()?;
        let problem = match self.due {
            _ if self.if_absent && self.name.is_none() => "a timer with `if_absent` needs a name",
            Due::Once(due) if due.delay_ms.max(due.unix_ms) >= MAX_MS => {
                "a timer is due in many centuries; check the unit of its time"
            }
            Due::Repeats(_) if has_id => "each period of a repeating timer has its own id; remove `Job::id`",
            Due::Once(_) | Due::Repeats(_) => return Ok(()),
        };
        Err(invalid(problem.to_owned()))
    }

    pub(crate) fn repeats(&self) -> bool {
        matches!(self.due, Due::Repeats(_))
    }

    /// Returns the default id. A repeating timer replaces it for each period.
    pub(crate) fn event_id(&self) -> Uuid {
        if let Due::Once(due) = self.due { due.event_id() } else { Uuid::nil() }
    }
}

/// A timer is due once both its delay and its time have passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DueTime {
    pub(crate) delay_ms: i64,
    pub(crate) unix_ms: i64,
}

impl DueTime {
    pub(crate) fn after(delay: Duration) -> Self {
        // The database rounds its clock down.
        Self { delay_ms: milliseconds(delay) + i64::from(!delay.is_zero()), unix_ms: 0 }
    }

    /// Returns a version 7 UUID with the due time. An earlier one could make a consumer park the event as late.
    fn event_id(self) -> Uuid {
        let now = milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let due = Duration::from_millis((now + self.delay_ms).max(self.unix_ms).unsigned_abs());
        Uuid::new_v7(Timestamp::from_unix(NoContext, due.as_secs(), due.subsec_nanos()))
    }
}

pub(crate) fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(MAX_MS).min(MAX_MS)
}
