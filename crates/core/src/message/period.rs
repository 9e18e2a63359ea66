use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{FromMessage, Message};
use crate::error::BoxError;
use crate::key::Key;

/// The period of a schedule that a job runs for. It is the same on every attempt.
///
/// It is read from the headers `period_due`, in Unix milliseconds, and `period_missed`. A message without them is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// When the period was due, however late the job runs.
    pub due: SystemTime,
    /// How many periods directly before it never ran. A cron schedule counts at most 1,000 for one downtime.
    pub missed: u64,
}

impl Period {
    #[doc(hidden)]
    pub const DUE: &'static str = "period_due";
    #[doc(hidden)]
    pub const MISSED: &'static str = "period_missed";
}

impl FromMessage for Period {
    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        let headers = message.headers();
        let number = |name: &str| {
            let number = headers
                .get_all(name)
                .flatten()
                .next()
                .and_then(|text| str::from_utf8(text).ok()?.parse().ok());
            number.ok_or_else(|| {
                format!("`Period` needs a number in the header `{name}`, which only a schedule's jobs have")
            })
        };
        let due = UNIX_EPOCH.checked_add(Duration::from_millis(number(Self::DUE)?));
        Ok(Self { due: due.ok_or("the period's due time is out of range")?, missed: number(Self::MISSED)? })
    }
}
