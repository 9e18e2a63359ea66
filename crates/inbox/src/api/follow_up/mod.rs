//! What a transaction leaves to be done after its commit: events, jobs and timers.

mod failure_handler;
mod job;
mod timer;
mod transaction;

use std::collections::BTreeMap;

use uuid::Uuid;

pub use self::failure_handler::FailureHandler;
pub use self::job::{Job, JobArgument, JobHandler, JobKey};
pub use self::timer::{Timer, TimerAction};
pub use self::transaction::{AsConnection, AsTransaction};
use crate::db::Session;
use crate::jobs::submit::{NewJob, NewJobs, check_delayed, park_refused};
use crate::jobs::{JobCancellation, Submitter};
use crate::outbox::publish::{self, EventOrigin};
use crate::timers::timing::{self, Recipient, Timing, invalid};
use crate::timers::{self, TimerChange, TimerName};
use handstamp_core::record::{KAFKA, NewEvent, PublishError, Record};
pub use handstamp_schedule::{InvalidSchedule, Schedule};

/// A job or an event, for now or for later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowUp {
    recipient: Recipient,
    /// Its contents, or the error of serializing them.
    record: Result<Record, String>,
    /// Set for a timer.
    timing: Option<Timing>,
}

impl From<Record> for FollowUp {
    fn from(record: Record) -> Self {
        let recipient = Recipient::Topic {
            destination: record.destination().to_owned(),
            topic: record.topic().to_owned(),
        };
        Self { recipient, record: Ok(record), timing: None }
    }
}

impl FollowUp {
    pub fn is_for_kafka(&self) -> bool {
        matches!(&self.recipient, Recipient::Topic { destination, .. } if destination == KAFKA)
    }

    /// Adds the headers whose names it does not have yet.
    pub(crate) fn inherit(mut self, headers: &[(&str, Vec<u8>)]) -> Self {
        if let Ok(record) = &mut self.record {
            record.inherit(headers);
        }
        self
    }

    /// Fixes its trace context, so that it can be written in another span.
    pub(crate) fn in_current_trace(mut self) -> Self {
        if let Ok(record) = &mut self.record {
            record.capture_trace();
        }
        self
    }

    /// Writes it, and returns its event id: the record's own, `derived_id`, or a version 7 UUID.
    pub async fn write(
        self,
        session: &mut dyn Session,
        origin: EventOrigin<'_>,
        derived_id: Option<Uuid>,
    ) -> sqlx::Result<String> {
        let Self { recipient, record, timing } = self;
        if let Some(timing) = timing {
            let has_id = record.as_ref().is_ok_and(Record::has_event_id);
            let event = recipient.timer_event(record, &timing, derived_id)?;
            if let (true, Recipient::Consumer(consumer)) = (has_id, &recipient) {
                // A named timer still replaces another.
                if !check_delayed(session, consumer, delayed_job(&event, &timing)?).await?
                    && timing.name.is_none()
                {
                    return Ok(event.event_id);
                }
            }
            return timers::set(session, origin, &recipient, event, &timing).await;
        }
        let has_fresh_id = derived_id.is_none() && !record.as_ref().is_ok_and(Record::has_event_id);
        let event = recipient.event(record, || derived_id.unwrap_or_else(Uuid::now_v7))?;
        let id = event.event_id.clone();
        match recipient {
            Recipient::Consumer(consumer) => {
                let mut jobs = NewJobs::default();
                jobs.push(consumer, NewJob::with_id(event, 0, has_fresh_id)?);
                let submitter = if origin.consumer == publish::APPLICATION {
                    Submitter::Application
                } else {
                    Submitter::Handler
                };
                jobs.submit(session, submitter).await
            }
            Recipient::Topic { destination, .. } => {
                publish::publish(session, origin, &destination, &event).await
            }
        }
        .map(|()| id)
    }
}

impl Recipient {
    /// Validates a timer for it.
    fn timer_event(
        &self,
        record: Result<Record, String>,
        timing: &Timing,
        derived_id: Option<Uuid>,
    ) -> sqlx::Result<NewEvent> {
        timing.check(record.as_ref().is_ok_and(Record::has_event_id))?;
        self.event(record, || derived_id.unwrap_or_else(|| timing.event_id()))
    }

    /// Validates a record for it. Calls `id` if the record has none.
    fn event(&self, record: Result<Record, String>, id: impl FnOnce() -> Uuid) -> sqlx::Result<NewEvent> {
        record.map_err(invalid)?.into_event(|| id().to_string()).map_err(|error| match (self, error) {
            (Self::Consumer(consumer), PublishError::Invalid { reason, .. }) => {
                invalid(format!("a job for `{consumer}` is invalid: {reason}"))
            }
            (_, error) => sqlx::Error::Encode(error.into()),
        })
    }
}

/// Submits jobs, each with its derived id, and returns their ids. It writes none if one is invalid.
pub async fn submit_all(
    session: &mut dyn Session,
    jobs: Vec<(Job, Option<Uuid>)>,
    submitter: Submitter,
) -> sqlx::Result<Vec<String>> {
    let (mut rows, mut ids) = (NewJobs::default(), Vec::with_capacity(jobs.len()));
    // No other transaction has a generated id.
    let chosen = jobs.iter().filter(|(job, _)| job.record.as_ref().is_ok_and(Record::has_event_id)).count();
    for (Job { consumer, record, .. }, derived_id) in jobs {
        let has_fresh_id = derived_id.is_none() && !record.as_ref().is_ok_and(Record::has_event_id);
        let event = Recipient::Consumer(consumer.clone())
            .event(record, || derived_id.unwrap_or_else(Uuid::now_v7))?;
        ids.push(event.event_id.clone());
        rows.push(consumer, NewJob::with_id(event, 0, has_fresh_id)?);
    }
    if chosen > 1 {
        rows.reserve(session).await?;
    }
    rows.submit(session, submitter).await.map(|()| ids)
}

/// Publishes events, each with its derived id, and returns their ids. It writes none if one is invalid.
pub async fn publish_all(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    records: Vec<(Record, Option<Uuid>)>,
) -> sqlx::Result<Vec<String>> {
    let events = into_events(records)?;
    let ids = events.iter().map(|(_, event)| event.event_id.clone()).collect();
    write_events(session, origin, events).await.map(|()| ids)
}

/// Validates records, and returns each event with its destination.
pub(crate) fn into_events(records: Vec<(Record, Option<Uuid>)>) -> sqlx::Result<Vec<(String, NewEvent)>> {
    let event = |(record, derived_id): (Record, Option<Uuid>)| {
        let destination = record.destination().to_owned();
        let event = record.into_event(|| derived_id.unwrap_or_else(Uuid::now_v7).to_string());
        Ok((destination, event.map_err(|error| sqlx::Error::Encode(error.into()))?))
    };
    records.into_iter().map(event).collect()
}

pub(crate) async fn write_events(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    events: Vec<(String, NewEvent)>,
) -> sqlx::Result<()> {
    let mut destinations = BTreeMap::<String, Vec<NewEvent>>::new();
    for (destination, event) in events {
        destinations.entry(destination).or_default().push(event);
    }
    for (destination, events) in destinations {
        publish::publish_all(session, origin, &destination, &events).await?;
    }
    Ok(())
}

/// Cancels a timer, or its job while that waits.
pub async fn cancel(session: &mut dyn Session, timer: &TimerName) -> sqlx::Result<JobCancellation> {
    timing::check_name(&timer.name)?;
    timers::cancel(session, timer).await
}

/// Sets and cancels timers in their order. Only those for Kafka name the cluster of `origin`.
pub(crate) async fn change_timers(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    steps: Vec<(RecordedStep, Option<Uuid>)>,
) -> sqlx::Result<()> {
    let (mut changes, mut chosen) =
        (Vec::with_capacity(steps.len()), BTreeMap::<String, (Vec<_>, Vec<_>)>::new());
    for (step, derived_id) in steps {
        let has_id = matches!(&step, RecordedStep::Write(timer) if timer.record.as_ref().is_ok_and(Record::has_event_id));
        let change = step.into_timer_change(origin, derived_id)?;
        if let (true, TimerChange::Set { recipient: Recipient::Consumer(consumer), event, timing, .. }) =
            (has_id, &change)
        {
            let (places, jobs) = chosen.entry(consumer.clone()).or_default();
            places.push(changes.len());
            jobs.push(delayed_job(event, timing)?);
        }
        changes.push(Some(change));
    }
    for (consumer, (places, jobs)) in chosen {
        for (place, is_parked) in places.into_iter().zip(park_refused(session, &consumer, &jobs).await?) {
            changes[place].take_if(|_| is_parked);
        }
    }
    timers::change_all(session, changes.into_iter().flatten().collect()).await
}

fn delayed_job(event: &NewEvent, timing: &Timing) -> sqlx::Result<NewJob> {
    Ok(NewJob::new(event.clone(), 0)?.named(timing.name.as_deref().unwrap_or_default()))
}

/// A step that a handler recorded through `Effects`.
#[derive(Clone, Debug)]
pub enum RecordedStep {
    Write(Box<FollowUp>),
    Cancel(TimerName),
}

impl RecordedStep {
    pub(crate) fn write(follow_up: impl Into<FollowUp>) -> Self {
        Self::Write(Box::new(follow_up.into()))
    }

    pub(crate) fn is_for_kafka(&self) -> bool {
        matches!(self, Self::Write(follow_up) if follow_up.is_for_kafka())
    }

    pub(crate) fn content_size(&self) -> usize {
        match self {
            Self::Write(follow_up) => follow_up.record.as_ref().map_or(0, Record::content_size),
            Self::Cancel(_) => 0,
        }
    }

    fn into_timer_change(
        self,
        origin: EventOrigin<'_>,
        derived_id: Option<Uuid>,
    ) -> sqlx::Result<TimerChange<'_>> {
        let origin = EventOrigin { cluster: origin.cluster.filter(|_| self.is_for_kafka()), ..origin };
        match self {
            Self::Write(follow_up) => {
                let FollowUp { recipient, record, timing } = *follow_up;
                let timing = timing.ok_or_else(|| invalid("a timer has no due time".to_owned()))?;
                let event = Box::new(recipient.timer_event(record, &timing, derived_id)?);
                Ok(TimerChange::Set { origin, recipient, event, timing })
            }
            Self::Cancel(timer) => timing::check_name(&timer.name).map(|()| TimerChange::Cancel(timer)),
        }
    }

    /// Returns its job, if it submits one.
    pub(crate) fn into_job(self) -> Result<Job, Self> {
        match self {
            Self::Write(follow_up) => match *follow_up {
                FollowUp { recipient: Recipient::Consumer(consumer), record, timing: None } => {
                    Ok(Job { consumer, record, ignores_tenant: false })
                }
                other => Err(Self::write(other)),
            },
            cancel @ Self::Cancel(_) => Err(cancel),
        }
    }
}

#[cfg(feature = "postgres")]
impl RecordedStep {
    pub(crate) fn job(&self) -> Option<Job> {
        self.clone().into_job().ok()
    }

    pub(crate) fn timer(&self) -> Option<Timer> {
        let Self::Write(follow_up) = self else { return None };
        follow_up.timing.is_some().then(|| Timer(FollowUp::clone(follow_up)))
    }

    pub(crate) fn cancelled_timer(&self) -> Option<TimerName> {
        let Self::Cancel(name) = self else { return None };
        Some(name.clone())
    }
}
