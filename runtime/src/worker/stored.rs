//! Processes stored messages (`mode = stored`) concurrently, regardless of which worker owns their partitions.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sqlx::Pool;
use tokio::sync::watch;
use tracing::{info, warn};

use super::WorkerError;
use super::circuit::{CircuitReporter, SharedBreaker};
use super::replays::{ReplayOutcome, Replays};
use handstamp_core::escape::Escaped;
use handstamp_flow::{CircuitBreaker, ParkLimiter};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::dead_letters::Reason;
use handstamp_inbox::store::inbox_stats::{self, Waiting};
use handstamp_inbox::store::replays::LeasedMessage;
use handstamp_ops::limiter::Limiter;
use handstamp_ops::maintenance::StoredMetrics;

/// The polling interval while idle, which bounds how long a new message waits for an idle task.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before polling again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often pending messages are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// One of the tasks that process a consumer's stored messages.
pub(super) struct StoredWorker<DB: Store> {
    replays: Replays<DB>,
    consumer: Arc<Consumer<DB>>,
    /// How long the handler may keep running after shutdown begins.
    drain_limit: Duration,
    shared: Arc<Shared>,
}

/// The state shared by a consumer's tasks.
#[derive(Default)]
struct Shared {
    /// Lets only one task at a time poll for the next message.
    turn: tokio::sync::Mutex<()>,
    log: Mutex<Limiter>,
    breaker: Mutex<ParkLimiter>,
    circuit: Arc<SharedBreaker>,
}

/// Reports the number of pending messages. Runs as its own task, so that it continues while all others are busy.
pub(super) async fn count<DB: Store>(
    pool: Pool<DB>,
    id: ConsumerId,
    circuit: Arc<SharedBreaker>,
    mut reporter: CircuitReporter,
    mut stopping: watch::Receiver<bool>,
) -> Result<(), WorkerError> {
    let metrics = StoredMetrics::new(reporter.consumer);
    while !*stopping.borrow() {
        // Ignore the error: the processing tasks report database outages.
        if let Ok(Waiting { messages, oldest }) = inbox_stats::stored(&pool, id).await {
            metrics.waits(messages, oldest);
            reporter.set(messages > 0 && circuit.is_open());
        }
        tokio::select! {
            () = tokio::time::sleep(COUNT_INTERVAL) => {}
            _ = stopping.wait_for(|stop| *stop) => {}
        }
    }
    Ok(())
}

impl<DB: Store> StoredWorker<DB> {
    /// Creates `workers` instances with shared state.
    pub(super) fn all(
        workers: usize,
        consumer: &Arc<Consumer<DB>>,
        drain_limit: Duration,
        circuit: &Arc<SharedBreaker>,
        replays: impl Fn() -> Replays<DB>,
    ) -> Vec<Self> {
        let shared = Arc::new(Shared { circuit: Arc::clone(circuit), ..Shared::default() });
        let worker = |_| Self {
            replays: replays(),
            consumer: Arc::clone(consumer),
            drain_limit,
            shared: Arc::clone(&shared),
        };
        (0..workers).map(worker).collect()
    }

    /// Runs until shutdown or a fatal error.
    pub(super) async fn run(mut self) -> Result<(), WorkerError> {
        while let Some(taken) = self.next().await {
            // A failed replay says nothing about new messages, so it affects neither the circuit breaker nor
            // `park_limit`.
            let is_new = taken.letter.reason == Reason::Stored.as_str();
            let circuit =
                (is_new && self.consumer.options().has_circuit_breaker()).then_some(&*self.shared.circuit);
            match self.replays.deal_with(&taken, self.drain_limit, circuit).await {
                Ok(dealt) if is_new => self.evaluate(dealt)?,
                Ok(_) => {}
                Err(error) => self.complain("a stored message is tried again later", &error),
            }
        }
        Ok(())
    }

    /// Waits for the next message. Returns `None` on shutdown.
    async fn next(&mut self) -> Option<LeasedMessage> {
        let shared = Arc::clone(&self.shared);
        let _turn = shared.turn.lock().await;
        while !*self.replays.stopping.borrow() {
            let taken =
                if shared.circuit.with(CircuitBreaker::admit) { self.replays.take().await } else { Ok(None) };
            let wait = match taken {
                Ok(Some(taken)) => return Some(taken),
                Ok(None) => {
                    if lock(&shared.log).over("stored") {
                        info!(consumer = self.consumer.name(), "stored messages are worked again");
                    }
                    POLL_INTERVAL
                }
                Err(error) => {
                    self.complain("stored messages are not worked, trying again", &error);
                    RETRY_DELAY
                }
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                _ = self.replays.stopping.wait_for(|stop| *stop) => {}
            }
        }
        None
    }

    fn complain(&self, what: &str, error: &Failure) {
        if let Some(repeats) = lock(&self.shared.log).should_log("stored", Instant::now()) {
            let error = Escaped(error);
            warn!(consumer = self.consumer.name(), repeats, "{what}: {error}");
        }
    }

    fn evaluate(&self, dealt: ReplayOutcome) -> Result<(), WorkerError> {
        let (consumer, options) = (self.consumer.name().to_owned(), self.consumer.options());
        let parked = match dealt {
            ReplayOutcome::Later => return Ok(()),
            ReplayOutcome::GivenUp(Reason::Failed, _) if self.shared.circuit.is_open() => return Ok(()),
            ReplayOutcome::GivenUp(Reason::TransactionEnded, error) => {
                let handler = self.consumer.registration(None, &[]).handler.to_owned();
                return Err(WorkerError::TransactionEnded { consumer, handler, error });
            }
            // `Filter` only means that `when` has changed since the message was stored.
            ReplayOutcome::GivenUp(Reason::Filter, _) | ReplayOutcome::Done => 0,
            ReplayOutcome::GivenUp(..) => 1,
        };
        let mut breaker = lock(&self.shared.breaker);
        match options.park_limit {
            Some(limit) if breaker.trips(1, parked, limit) => {
                Err(WorkerError::TooManyParked { consumer, limit })
            }
            _ => Ok(()),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
