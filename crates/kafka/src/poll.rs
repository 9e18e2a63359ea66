use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{self, AssertUnwindSafe};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message as _;
use tokio::sync::mpsc::Sender;

use super::assignment::Assignment;
use super::assignment_check::AssignmentCheck;
use super::channel::{ClientError, Command, Denial, Fetched, Input};
use super::client::Client;
use super::rebalance::{Consumer, Context};
use super::{Kafka, Topics, convert, ffi};
use handstamp_core::failpoint::{self, Point};
use handstamp_core::sync::lock;

/// The timeout of one poll, and therefore how long a command may wait.
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// How often positions are read.
const POSITIONS_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of records sent to the driver at once.
const MAX_BATCH_RECORDS: usize = 256;
/// The byte limit for those records, which no longer count towards librdkafka's queue limit.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// The delay before recreating a failed client.
const REBUILD_DELAY: Duration = Duration::from_secs(1);
/// How long closing waits for lookups that still use the client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Shares the current client with lookups.
pub(super) type Slot = Arc<Mutex<Option<Arc<Consumer>>>>;

/// The poll thread. It only polls and forwards records, so slow handlers never delay a poll.
pub struct Poll {
    pub(super) kafka: Kafka,
    pub(super) group: String,
    pub(super) topics: Topics,
    pub(super) inputs: Sender<Input>,
    pub(super) commands: Receiver<Command>,
    pub(super) slot: Slot,
    pub(super) drain_timeout: Duration,
    /// Whether it has received `Command::Join`.
    pub(super) joins: Cell<bool>,
}

enum ExitReason {
    Requested,
    /// The client works, but does not read what it should, for this reason.
    Stalled(&'static str),
    Fatal(String),
}

impl Poll {
    /// Runs until it receives `Command::Close` or the driver is dropped.
    pub fn run(self) {
        loop {
            let end = panic::catch_unwind(AssertUnwindSafe(|| self.run_client())).unwrap_or_else(|_| {
                // Close the client once lookups release it. Until then it remains a group member, and can be assigned
                // partitions that it never reads.
                let client = lock(&self.slot).take();
                let close = || client.map(|client| self.close(client, &ExitReason::Requested));
                let _closed = panic::catch_unwind(AssertUnwindSafe(close));
                Err("the poll thread panicked".to_owned())
            });
            let error = match end {
                Ok(ExitReason::Requested) => break,
                Ok(ExitReason::Stalled(reason)) => reason.to_owned(),
                Ok(ExitReason::Fatal(error)) | Err(error) => error,
            };
            if self.inputs.blocking_send(Input::Error(ClientError::Rebuilt { error })).is_err() {
                break;
            }
            thread::sleep(REBUILD_DELAY);
        }
        let _gone = self.inputs.blocking_send(Input::Closed);
    }

    fn run_client(&self) -> Result<ExitReason, String> {
        let context = Context::new(self.inputs.clone(), self.topics.clone(), self.drain_timeout);
        let client = Client::<Consumer>::new(&self.kafka, &self.kafka.consumer(&self.group), context)
            .map_err(|error| error.to_string())?;
        let consumer = client.share();
        self.subscribe(&consumer)?;
        *lock(&self.slot) = Some(Arc::clone(&consumer));
        let end = self.poll(&consumer);
        // Closing needs the only reference.
        drop(client);
        self.close(consumer, &end);
        Ok(end)
    }

    fn subscribe(&self, consumer: &Consumer) -> Result<(), String> {
        if !self.joins.get() {
            return Ok(());
        }
        consumer.subscribe(&self.topics.names().collect::<Vec<_>>()).map_err(|error| error.to_string())
    }

    fn poll(&self, consumer: &Consumer) -> ExitReason {
        let is_kip848 =
            self.kafka.get("group.protocol").is_some_and(|name| name.eq_ignore_ascii_case("consumer"));
        let mut check = AssignmentCheck::default();
        let mut positions_read = Instant::now();
        let mut pending = VecDeque::new();
        loop {
            loop {
                match self.commands.try_recv() {
                    Ok(Command::Close) | Err(TryRecvError::Disconnected) => return ExitReason::Requested,
                    Ok(Command::Rebuild(tp))
                        if consumer.context().assignment(|assignment| assignment.owns(tp)) =>
                    {
                        return ExitReason::Stalled("a partition stalled");
                    }
                    Ok(Command::Replace) => {
                        return ExitReason::Stalled("the brokers answer only new connections");
                    }
                    Ok(Command::Join) => {
                        self.joins.set(true);
                        if let Err(error) = self.subscribe(consumer) {
                            return ExitReason::Fatal(error);
                        }
                    }
                    Ok(Command::Leave) => {
                        self.joins.set(false);
                        consumer.unsubscribe();
                    }
                    Ok(command) => pending.push_back(command),
                    Err(TryRecvError::Empty) => break,
                }
            }
            self.execute_pending(consumer, &mut pending);
            let (mut records, mut bytes) = (Vec::new(), 0);
            let (mut wait, mut failure) = (POLL_TIMEOUT, None);
            while records.len() < MAX_BATCH_RECORDS && bytes < MAX_BATCH_BYTES {
                match consumer.poll(wait) {
                    Some(Ok(record)) => {
                        wait = Duration::ZERO;
                        let Some(tp) = self.topics.find(record.topic(), record.partition()) else { continue };
                        let (offset, leader_epoch) = (record.offset(), ffi::leader_epoch(&record));
                        let delivery = consumer.context().assignment(|assignment| {
                            assignment.delivered(consumer, &self.topics, tp, offset, leader_epoch)
                        });
                        // Drop records of partitions that we no longer hold. Their new owner fetches them again.
                        if let Some((epoch, topic_id)) = delivery {
                            let topic = self.topics.name(tp);
                            let message = Arc::new(convert::message(&record, topic, topic_id));
                            bytes += message.expanded_size();
                            records.push(Fetched { tp, epoch, offset, leader_epoch, message });
                        }
                    }
                    Some(Err(error)) => {
                        failure = Some(error);
                        break;
                    }
                    None => break,
                }
            }
            if !records.is_empty() {
                failpoint::reached(Point::AfterPoll);
                if self.inputs.blocking_send(Input::Records(records)).is_err() {
                    return ExitReason::Requested;
                }
            }
            // Report errors and positions only after the records that precede them.
            if let Some(fatal) = failure.and_then(|error| self.report_error(consumer, &error)) {
                return ExitReason::Fatal(fatal);
            }
            if positions_read.elapsed() >= POSITIONS_INTERVAL {
                positions_read = Instant::now();
                self.report_positions(consumer);
                consumer.context().assignment(|assignment| assignment.restore_routes(consumer, &self.topics));
                if is_kip848 && consumer.context().take_timeout() {
                    check.request_timed_out();
                }
                if check.is_out_of_date(consumer, &self.kafka, &self.group, &self.topics) {
                    return ExitReason::Stalled(
                        "a heartbeat timed out, and the client missed a change of its partitions",
                    );
                }
            }
        }
    }

    /// Commands wait while the assignment is lost, because assigning would clear that flag before the revocation callback
    /// reads it. They may still apply afterwards: a cooperative member loses only a deleted topic's partitions.
    fn execute_pending(&self, consumer: &Consumer, pending: &mut VecDeque<Command>) {
        while let Some(command) = pending.pop_front_if(|_| !consumer.assignment_lost()) {
            self.execute(consumer, command);
        }
        // The next poll may assign a lost partition again, which then needs a new start offset.
        for command in pending {
            if let Command::Assign(starts) = command {
                consumer.context().assignment(|assignment| starts.retain(|start| assignment.owns(start.tp)));
            }
        }
    }

    fn execute(&self, consumer: &Consumer, command: Command) {
        let (context, topics) = (consumer.context(), &self.topics);
        match command {
            Command::Assign(starts) => {
                if let Err(error) = context.assignment(|assignment| assignment.add(consumer, topics, &starts))
                {
                    let error = error.to_string();
                    self.notify(Input::Error(ClientError::Rebalance { what: "assign", error }));
                    self.notify(Input::NotAssigned(starts.into_iter().map(|start| start.tp).collect()));
                }
            }
            Command::Unassign(tp) => {
                if let Err(error) =
                    context.assignment(|assignment| assignment.stop_fetching(consumer, topics, tp))
                {
                    let error = error.to_string();
                    self.notify(Input::Error(ClientError::Rebalance { what: "unassign", error }));
                }
            }
            Command::Pause(tp, epoch) => context.assignment(|assignment| {
                if assignment.epoch(tp) == Some(epoch) {
                    assignment.pause(consumer, topics, tp);
                }
            }),
            Command::Resume(tp, epoch) => context.assignment(|assignment| {
                if assignment.epoch(tp) == Some(epoch) {
                    assignment.resume(consumer, topics, tp);
                }
            }),
            Command::Join | Command::Leave | Command::Rebuild(_) | Command::Replace | Command::Close => {}
        }
    }

    fn report_positions(&self, consumer: &Consumer) {
        // `position` waits for the previous assignment's fetches to stop, so it never returns stale positions.
        let Ok(list) = consumer.position() else { return };
        let positions: Vec<_> = list
            .elements()
            .iter()
            .filter_map(|element| {
                let position = element.offset().to_raw().filter(|offset| *offset >= 0)?;
                let tp = self.topics.find(element.topic(), element.partition())?;
                let epoch = consumer.context().assignment(|assignment| assignment.epoch(tp))?;
                Some((tp, epoch, position))
            })
            .collect();
        if !positions.is_empty() {
            self.notify(Input::Positions(positions));
        }
    }

    /// Reports a poll error to the driver. Most are transient; returns the message if this one is fatal.
    fn report_error(&self, consumer: &Consumer, error: &KafkaError) -> Option<String> {
        use RDKafkaErrorCode as Code;
        if let Some((code, text)) = consumer.client().fatal_error() {
            // With KIP-848, a missing group ACL is fatal.
            if let Some(denial) = Denial::of(code) {
                self.notify(Input::Error(ClientError::Denied(denial)));
            }
            return Some(format!("{text} ({code})"));
        }
        if let KafkaError::MessageConsumptionFatal(code) = error {
            return Some(code.to_string());
        }
        let code = error.rdkafka_error_code()?;
        match code {
            Code::AutoOffsetReset => self.notify(Input::OffsetOutOfRange),
            Code::PollExceeded => self.notify(Input::Error(ClientError::Evicted)),
            // The context has reported these, with their reasons.
            Code::Authentication | Code::SaslAuthenticationFailed | Code::SSL => {}
            Code::InconsistentGroupProtocol | Code::InvalidSessionTimeout | Code::InvalidGroupId => {
                self.notify(Input::Error(ClientError::Settings { code }));
            }
            code => {
                self.notify(Input::Error(
                    Denial::of(code).map_or(ClientError::Broker { code }, ClientError::Denied),
                ));
            }
        }
        None
    }

    fn notify(&self, input: Input) {
        let _gone = self.inputs.blocking_send(input);
    }

    /// Leaves the group. Everything was drained before, so a crash of librdkafka in here loses nothing.
    fn close(&self, consumer: Arc<Consumer>, end: &ExitReason) {
        lock(&self.slot).take();
        // After a fatal error, librdkafka drops the assignment without a callback.
        let owned = consumer.context().assignment(Assignment::clear);
        if !owned.is_empty() {
            self.notify(Input::Lost(owned));
        }
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let mut consumer = Some(consumer);
        while let Some(shared) = consumer.take() {
            match Arc::try_unwrap(shared) {
                // Close on another thread, so that a slow close does not delay the next client.
                Ok(only) if !matches!(end, ExitReason::Requested) => {
                    only.context().mute();
                    // A stalled client leaves its group, so that the next one need not wait for its session to expire.
                    let finish = if matches!(end, ExitReason::Stalled(_)) { drop } else { ffi::abandon };
                    let close = thread::Builder::new().name("handstamp-close".to_owned());
                    let _detached = close.spawn(move || finish(only));
                }
                // Closes on this thread, which is the one that may run callbacks.
                Ok(only) => drop(only),
                Err(shared) if Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(10));
                    consumer = Some(shared);
                }
                Err(shared) => {
                    tracing::warn!("a broker request is still pending; abandoning its Kafka client");
                    std::mem::forget(shared);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
