use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{FollowUp, Job};
use crate::api::handler::Handler;
use crate::timers::TimerName;
use crate::timers::timing::{Due, DueTime, Recipient, Timing, milliseconds};
use handstamp_core::record::{KAFKA, Record};
use handstamp_schedule::Schedule;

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
/// #[idempotent(consumer = "expiries", key = job_id)]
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
    /// period has its own `event_id`, and setting the timer fails if the handler's key cannot tell periods apart.
    pub fn repeating(name: impl Into<String>, schedule: Schedule, job: Job) -> Self {
        Self::new(Due::Repeats(schedule), job.into()).name(name)
    }

    /// Names the timer, with 1 to 512 bytes, so that a [`TimerName`] can cancel it. It replaces a waiting timer that has
    /// the same name and the same handler or topic, and that timer's job unless it is running.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.0.timing = self.0.timing.map(|timing| Timing { name: Some(name.into()), ..timing });
        self
    }

    /// Keeps a waiting timer with the same name, or its waiting job, instead of replacing it. Setting this one then returns that one's id.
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
