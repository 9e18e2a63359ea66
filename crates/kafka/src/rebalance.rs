use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::TopicPartitionList;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaRespErr;
use tokio::sync::mpsc::Sender;

use super::Topics;
use super::assignment::{Assignment, is_cooperative};
use super::channel::{ClientError, Denial, Input, Released};
use super::diagnostics::{explain, explain_alert};
use handstamp_core::failpoint::{self, Point};
use handstamp_flow::TopicPartition;

/// A consumer with this crate's rebalance callbacks.
pub(super) type Consumer = BaseConsumer<Context>;

/// The consumer's callbacks, which librdkafka invokes from `poll` on the poll thread.
pub(super) struct Context {
    inputs: Sender<Input>,
    topics: Topics,
    assignment: Mutex<Assignment>,
    /// How long a revocation may wait for running work to be finished and committed.
    drain_timeout: Duration,
    muted: AtomicBool,
    timed_out: AtomicBool,
}

impl Context {
    pub(super) fn new(inputs: Sender<Input>, topics: Topics, drain_timeout: Duration) -> Self {
        let (muted, timed_out) = Default::default();
        Self { inputs, topics, assignment: Mutex::default(), drain_timeout, muted, timed_out }
    }

    /// Returns whether a request has timed out since the last call.
    pub(super) fn take_timeout(&self) -> bool {
        self.timed_out.swap(false, Ordering::Relaxed)
    }

    /// Stops reporting to the worker, which would take a late revocation for one of the next client.
    pub(super) fn mute(&self) {
        self.muted.store(true, Ordering::Relaxed);
    }

    /// Runs `f` on the assignment. Never call it around `poll`: callbacks lock it, too.
    pub(super) fn assignment<T>(&self, f: impl FnOnce(&mut Assignment) -> T) -> T {
        f(&mut self.assignment.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn notify(&self, input: Input) {
        if self.muted.load(Ordering::Relaxed) {
            return;
        }
        // If the driver is gone, the poll loop notices at its next record.
        let _gone = self.inputs.blocking_send(input);
    }

    /// Handles an assignment without starting to fetch. The start offsets need a database lookup, which must not block
    /// this callback.
    fn assigned(&self, consumer: &BaseConsumer<Self>, tps: Vec<TopicPartition>) {
        let none = TopicPartitionList::new();
        let result = if is_cooperative(consumer) {
            consumer.incremental_assign(&none)
        } else {
            consumer.assign(&none)
        };
        failpoint::reached(Point::InAssignment);
        self.assignment(|assignment| assignment.assign(consumer, &tps));
        self.report("assign", result);
        self.notify(Input::Owned(tps));
    }

    /// Handles a revocation. Waits up to `drain_timeout` for the driver to finish running jobs and commit.
    fn revoked(&self, consumer: &BaseConsumer<Self>, tps: &[TopicPartition]) {
        failpoint::reached(Point::InRevocation);
        if consumer.assignment_lost() {
            self.notify(Input::Lost(tps.to_vec()));
        } else if !self.assignment(|assignment| assignment.is_empty()) {
            let (released, wait) = mpsc::sync_channel(1);
            self.notify(Input::Revoking { tps: tps.to_vec(), released: Released(released) });
            if wait.recv_timeout(self.drain_timeout).is_err() {
                self.notify(Input::Lost(tps.to_vec()));
            }
        } else {
            self.notify(Input::Lost(tps.to_vec()));
        }
        failpoint::reached(Point::AfterDrain);
        let result = self.assignment(|assignment| assignment.revoke(consumer, &self.topics, tps));
        self.report("unassign", result);
    }

    fn report(&self, what: &'static str, result: Result<(), KafkaError>) {
        if let Err(error) = result {
            self.notify(Input::Error(ClientError::Rebalance { what, error: error.to_string() }));
        }
    }

    fn report_rejection(&self, reason: Option<String>) {
        if let Some(reason) = reason {
            self.notify(Input::Error(ClientError::Denied(Denial::Connection(reason))));
        }
    }

    fn to_partitions(&self, list: &TopicPartitionList) -> Vec<TopicPartition> {
        list.elements().iter().filter_map(|e| self.topics.find(e.topic(), e.partition())).collect()
    }
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(target: "handstamp::librdkafka", facility, "{message}");
        // librdkafka reports a heartbeat's timeout only in its log.
        if facility == "REQTMOUT" {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        self.report_rejection(explain_alert(message));
    }

    /// `poll` returns every error too, but without the reason.
    fn error(&self, error: KafkaError, reason: &str) {
        self.report_rejection(explain(&error, reason));
    }
}

impl ConsumerContext for Context {
    fn rebalance(
        &self,
        consumer: &BaseConsumer<Self>,
        event: RDKafkaRespErr,
        partitions: &mut TopicPartitionList,
    ) {
        let tps = self.to_partitions(partitions);
        match event {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => self.assigned(consumer, tps),
            _ => self.revoked(consumer, &tps),
        }
    }
}
