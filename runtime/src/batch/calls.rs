//! Stops a consumer's external calls when its worker stops, or when their results cannot be recorded.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::resources::WaitingWork;
use crate::context::{WorkerContext, lock, stopped};
use handstamp_flow::{CallEnd, UnrecordedCalls};
use handstamp_inbox::api::Store;
use handstamp_inbox::api::handler::Options;
use handstamp_inbox::apply::{CallSupervisor, Consumer, DelayedWrite};
use handstamp_inbox::failure::Failure;
use handstamp_ops::tasks::pauses::Pauses;
use handstamp_ops::tasks::slowdowns::Slowdowns;

/// Supervises one consumer's calls, from all its sources.
pub(super) struct WorkerCalls {
    consumer: &'static str,
    options: Options,
    /// `None` with `park_limit = off`.
    unrecorded: Option<Mutex<UnrecordedCalls>>,
    stopping: watch::Receiver<bool>,
    pauses: Pauses,
    slowdowns: Slowdowns,
    waiting: Arc<WaitingWork>,
}

impl WorkerCalls {
    pub(super) fn new<DB: Store>(context: &WorkerContext<DB>, consumer: &Consumer<DB>) -> Self {
        Self {
            consumer: consumer.name(),
            options: consumer.options(),
            unrecorded: consumer.unrecorded_calls().map(Mutex::new),
            stopping: context.stopping.clone(),
            pauses: context.pauses.clone(),
            slowdowns: context.slowdowns.clone(),
            waiting: context.resources.waiting(consumer.name(), &context.reporters),
        }
    }

    fn limit_exceeded(&self, failure: Option<&Failure>) {
        let (consumer, limit) = (self.consumer, self.options.failures.unrecorded_limit.unwrap_or_default());
        let cause = failure.map_or_else(
            || "its message was parked, or its provider did not answer".to_owned(),
            ToString::to_string,
        );
        let reason = format!(
            "over {limit} of its external calls may have taken effect, and their results were not recorded; the last \
             because: {cause}"
        );
        self.pauses.pause(consumer, reason);
    }
}

impl CallSupervisor for WorkerCalls {
    fn stopping(&self) -> BoxFuture<'static, ()> {
        Box::pin(stopped(self.stopping.clone()))
    }

    fn ended(&self, end: CallEnd, is_repeat: bool, failure: Option<&Failure>) {
        let Some(mut unrecorded) = self.unrecorded.as_ref().map(lock) else { return };
        // The calls that were still running must not pause it again after its resume.
        if self.pauses.contains(self.consumer) {
            unrecorded.reset();
        } else if unrecorded.trips(end, is_repeat) {
            self.limit_exceeded(failure);
        } else if end == CallEnd::Unanswered && unrecorded.is_outage() {
            self.slowdowns.set(self.consumer, true);
        }
    }

    fn write_delayed(&self, write: &Arc<DelayedWrite>) {
        self.waiting.reporter.statement_failed(&write.failure);
        self.waiting.delayed_writes.add(write);
    }
}
