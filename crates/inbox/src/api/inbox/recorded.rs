//! Collects what a batch's calls record through `Effects`, and writes each kind together.

use uuid::Uuid;

use crate::api::effects::PendingOutput;
use crate::api::follow_up::{self, Job, RecordedStep};
use crate::api::request::Reply;
use crate::api::{Inbox, Store};
use crate::db::{SqlxSession, chunks, within};
use crate::failure::{Condition, Failure};
use crate::jobs::Submitter;
use crate::outbox::publish::EventOrigin;
use crate::retention::results::NewResult;
use crate::transaction::role::Role;
use handstamp_core::record::Record;

/// The output that is still to be written, with its derived ids. No kind depends on another.
#[derive(Debug, Default)]
pub(super) struct RecordedOutput {
    results: Vec<NewResult>,
    events: Vec<(Record, Option<Uuid>)>,
    timers: Vec<(RecordedStep, Option<Uuid>)>,
    jobs: Vec<(Job, Option<Uuid>)>,
}

impl<DB: Store> Inbox<DB> {
    /// Writes the last call's events. Passes on its reply, and what it recorded if the handler takes `Effects`.
    pub(crate) async fn write_output(&mut self, reply: Option<Reply>) -> Result<(), Failure> {
        let events = std::mem::take(&mut self.events);
        if !events.is_empty() {
            Box::pin(self.write_events(events)).await.map_err(|error| self.output_failed(error))?;
        }
        let mut output = DB::take_output(&mut self.effects);
        output.result =
            reply.clone().map(|reply| reply.encode(self.request.clone())).transpose()?.or(output.result);
        self.reply = reply;
        self.write_pending(&output).await
    }

    /// Keeps the current message's output for [`Self::write`], with the current trace context. Writes the result of a
    /// handler that has no such step.
    pub(crate) async fn write_pending(&mut self, output: &PendingOutput) -> Result<(), Failure> {
        if let Some(json) = output.result.clone() {
            let stored = if self.defers_results {
                self.new_result(json).map(|result| self.unwritten.results.push(result))
            } else {
                // Box this rare path so that it does not enlarge every message's future.
                Box::pin(within(DB::STATEMENT_TIMEOUT, self.write_result(json))).await
            };
            stored.map_err(|error| self.output_failed(error))?;
        }
        for mut record in output.records.iter().cloned() {
            record.inherit(&self.forwarded);
            record.capture_trace();
            let id = self.take_id();
            self.unwritten.events.push((record, id));
        }
        for step in output.steps.iter().cloned() {
            let (step, id) = match step {
                RecordedStep::Write(follow_up) => (
                    RecordedStep::write(follow_up.inherit(&self.forwarded).in_current_trace()),
                    self.take_id(),
                ),
                cancel @ RecordedStep::Cancel(_) => (cancel, None),
            };
            match step.into_job() {
                Ok(job) => self.unwritten.jobs.push((job, id)),
                Err(timer) => self.unwritten.timers.push((timer, id)),
            }
        }
        Ok(())
    }

    /// Writes the results, runs the recorded statements, and then writes the other output, which their locks order. `before`
    /// holds the statements if the handler ran before this transaction began.
    pub(crate) async fn write(&mut self, before: &[&DB::Effects]) -> Result<(), Failure> {
        let effects = std::mem::take(&mut self.effects);
        let output = std::mem::take(&mut self.unwritten);
        // The statements may change the role or a setting, or read the results.
        let results = chunks(&output.results, |result| result.json.len());
        for next in results {
            let written = Box::pin(within(DB::STATEMENT_TIMEOUT, self.write_results(next))).await;
            written.map_err(|error| self.output_failed(error))?;
        }
        DB::write_effects(self.transaction.connection(), &[before, &[&effects]].concat()).await?;
        let written = Box::pin(self.write_recorded(output)).await;
        written.map_err(|error| self.output_failed(error))
    }

    async fn write_recorded(&mut self, output: RecordedOutput) -> sqlx::Result<()> {
        let RecordedOutput { events, timers, jobs, .. } = output;
        for next in divide(events, Record::content_size) {
            within(DB::STATEMENT_TIMEOUT, self.write_events(follow_up::into_events(next)?)).await?;
        }
        for next in divide(timers, RecordedStep::content_size) {
            within(DB::STATEMENT_TIMEOUT, self.write_timers(next)).await?;
        }
        // Jobs are divided only by count, because each call locks its ids in one order.
        for next in divide(jobs, |_| 0) {
            within(DB::STATEMENT_TIMEOUT, self.write_jobs(next, Submitter::Recorded)).await?;
        }
        Ok(())
    }

    async fn write_timers(&mut self, steps: Vec<(RecordedStep, Option<Uuid>)>) -> sqlx::Result<()> {
        let consumer = self.claimed.ok_or(sqlx::Error::RowNotFound)?;
        self.switch_role(Role::Worker).await?;
        let cluster = self.cluster(steps.iter().any(|(step, _)| step.is_for_kafka()));
        let origin = EventOrigin { consumer, cluster: cluster.as_deref() };
        let written =
            follow_up::change_timers(&mut SqlxSession::<DB>(self.transaction.connection()), origin, steps)
                .await;
        self.return_to_handler(written).await
    }

    fn output_failed(&self, error: sqlx::Error) -> Failure {
        match (&error, Condition::of(&error)) {
            // The handler's output cannot be stored, for example text that contains NUL.
            (sqlx::Error::Configuration(_) | sqlx::Error::Encode(_), _)
            | (_, Some(Condition::InvalidData)) => Failure::from_handler(error),
            // These statements run before the guard, and so are the first to notice what the handler did.
            (_, Some(Condition::TransactionAborted | Condition::IdleTimeout)) => self.guard_failed(error),
            _ => Failure::environment("writing the handler's output", error),
        }
    }
}

/// Returns the groups of rows that share one timeout.
fn divide<T, Id>(rows: Vec<(T, Id)>, size: fn(&T) -> usize) -> Vec<Vec<(T, Id)>> {
    let counts: Vec<usize> =
        chunks(rows.as_slice(), |row| size(&row.0)).into_iter().map(<[_]>::len).collect();
    let mut rows = rows.into_iter();
    counts.into_iter().map(|count| rows.by_ref().take(count).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_events_do_not_share_a_timeout() {
        let sizes = [3_usize << 20, 1, 3 << 20, 5 << 20, 1];
        let events = sizes.map(|size| (Record::to("orders").payload(vec![0_u8; size]), ()));
        let counts: Vec<usize> =
            divide(Vec::from(events), Record::content_size).iter().map(Vec::len).collect();
        assert_eq!(counts, [2, 1, 1, 1]);
    }
}
