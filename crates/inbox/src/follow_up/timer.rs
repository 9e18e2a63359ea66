use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::{NoContext, Timestamp, Uuid};

use super::{FollowUp, Job, Recipient, invalid};
use crate::handler::Handler;
use handstamp_core::record::{KAFKA, Record};
use handstamp_schedule::Schedule;

/// Keeps a name well within the size of an index entry.
const MAX_NAME_BYTES: usize = 512;
/// A thousand years. A larger value is a mistake of units, and could overflow a date.
const MAX_MS: i64 = 1_000 * 365 * 86_400_000;

/// A [`Job`] or a [`Record`] that waits for its time. It fires once unless it is [repeating](Self::repeating), and never early by the database's clock.
///
/// ```
/// use std::time::Duration;
/// use handstamp::{Inbox, Job, Json, Timer, idempotent};
/// use sqlx::{PgConnection, Postgres};
///
/// #[idempotent(consumer = "orders", key = header("event_id"))]
/// async fn placed(Json(id): Json<i64>, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
///     let timer = Timer::after(Duration::from_secs(1800), Job::new::<expire>(&id));
///     inbox.schedule(timer.name(id.to_string())).await.map(drop)
/// }
///
/// #[idempotent(consumer = "expiries", key = header("event_id"))]
/// async fn expire(Json(id): Json<i64>, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("DELETE FROM orders WHERE id = $1 AND NOT paid").bind(id).execute(conn).await.map(drop)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a timer does nothing until it is passed to `schedule`"]
pub struct Timer(pub(super) FollowUp);

/// What a [`Timer`] does: run a [`Job`], or publish a [`Record`].
#[diagnostic::on_unimplemented(
    message = "a timer cannot hold `{Self}`",
    label = "expected a `Job` or a `Record`"
)]
pub trait TimerAction: Into<FollowUp> {}

impl TimerAction for Job {}

impl TimerAction for Record {}

impl Timer {
    /// Creates a timer that is due `delay` after it is written.
    pub fn after(delay: Duration, action: impl TimerAction) -> Self {
        Self::new(Due::Once(DueTime::after(delay)), action.into())
    }

    /// Creates a timer that is due at `time`, or at once if that has passed.
    pub fn at(time: impl Into<SystemTime>, action: impl TimerAction) -> Self {
        let unix_ms = milliseconds(time.into().duration_since(UNIX_EPOCH).unwrap_or_default());
        Self::new(Due::Once(DueTime { delay_ms: 0, unix_ms }), action.into())
    }

    /// Creates a named timer that submits a job for each period of a schedule, until it is cancelled or replaced.
    ///
    /// Setting it again with the same schedule changes only its job, and a period that is already due always runs. Each
    /// period has its own `event_id`, so that header must be the handler's key.
    pub fn repeating(name: impl Into<String>, schedule: Schedule, job: Job) -> Self {
        Self::new(Due::Repeats(schedule), job.into()).name(name)
    }

    /// Names the timer, with 1 to 512 bytes, so that a [`TimerName`] can cancel it. It replaces a waiting timer that has
    /// the same name and the same handler or topic.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.0.timing = self.0.timing.map(|timing| Timing { name: Some(name.into()), ..timing });
        self
    }

    /// Keeps a waiting timer with the same name, instead of replacing it. Setting this one then returns that one's id.
    pub fn if_absent(mut self) -> Self {
        self.0.timing = self.0.timing.map(|timing| Timing { if_absent: true, ..timing });
        self
    }

    fn new(due: Due, action: FollowUp) -> Self {
        Self(FollowUp { timing: Some(Timing { due, name: None, if_absent: false }), ..action })
    }
}

#[doc(hidden)]
impl From<Timer> for FollowUp {
    fn from(timer: Timer) -> Self {
        timer.0
    }
}

/// Identifies a named [`Timer`], for `cancel_timer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimerName {
    pub(crate) recipient: Recipient,
    pub(crate) name: String,
}

impl TimerName {
    /// Identifies a timer whose job is for the handler `H`.
    pub fn job<H: Handler>(name: impl Into<String>) -> Self {
        Self::untyped_job(H::CONSUMER, name)
    }

    /// Identifies a timer whose job is for this consumer.
    pub fn untyped_job(consumer: &str, name: impl Into<String>) -> Self {
        Self { recipient: Recipient::Consumer(consumer.to_owned()), name: name.into() }
    }

    /// Identifies a timer that publishes to a Kafka topic.
    pub fn event(topic: &str, name: impl Into<String>) -> Self {
        Self::event_via(KAFKA, topic, name)
    }

    /// Identifies a timer that publishes to the destination given to [`Record::via`].
    pub fn event_via(destination: &str, topic: &str, name: impl Into<String>) -> Self {
        Self {
            recipient: Recipient::Topic { destination: destination.to_owned(), topic: topic.to_owned() },
            name: name.into(),
        }
    }
}

pub(super) fn check_name(name: &str) -> sqlx::Result<()> {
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
    pub(super) fn check(&self, has_id: bool) -> sqlx::Result<()> {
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

    /// Returns the default id. A repeating timer replaces it for each period.
    pub(super) fn event_id(&self) -> Uuid {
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

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(MAX_MS).min(MAX_MS)
}
