//! Replays dead letters in the background when operators request it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::Either;
use sqlx::Pool;
use tokio::sync::{RwLock, watch};
use tracing::{info, warn};

use super::Intervals;
use super::circuit::{self, SharedBreaker};
use super::jobs::crashed;
use super::notice::{Notice, Observers};
use handstamp_core::escape::Escaped;
use handstamp_flow::MAX_CRASHES;
use handstamp_inbox::apply::{Consumer, Disposition, Job, JobFailure};
use handstamp_inbox::failure::{Failure, FailureKind, report};
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::dead_letters::{DeadLetter, Reason};
use handstamp_inbox::store::replays::{self, LeasedMessage, ParkedAt};
use handstamp_inbox::store::{Connections, Store, leases};
use handstamp_ops::limiter::Limiter;
use handstamp_ops::maintenance::{CallMetrics, ReplayMetrics};

/// The duration of a worker's lease on a message. The worker renews it three times per period.
const LEASE: Duration = Duration::from_secs(30);
/// The delay before retrying a replay after a database error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The initial backoff after the handler fails on an early, blocked or stored message.
const FIRST_WAIT: Duration = Duration::from_millis(100);
/// The maximum backoff. If the handler requests a longer delay, the worker reschedules the message instead of waiting.
const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// Processes the dead letters and stored messages of a set of consumers.
pub(super) struct Replays<DB: Store> {
    pub(super) pool: Pool<DB>,
    pub(super) consumers: BTreeMap<&'static str, (ConsumerId, Arc<Consumer<DB>>)>,
    pub(super) metrics: ReplayMetrics,
    pub(super) observers: Observers,
    pub(super) intervals: Intervals,
    pub(super) stopping: watch::Receiver<bool>,
    /// Held while a message runs. A message that was running during two crashes takes it exclusively, so that the next
    /// crash is not attributed to other messages.
    pub(super) handling: Arc<RwLock<()>>,
}

/// The outcome of processing a leased message.
pub(super) enum ReplayOutcome {
    /// The message needs no further action.
    Done,
    /// The message will be retried later.
    Later,
    /// The message failed permanently and needs an operator.
    GivenUp(Reason, String),
}

/// The result of the attempts made under one lease.
enum Tried {
    /// The message was processed.
    Ended(Option<Disposition>),
    /// The handler has failed `attempts` times and should be retried after `delay`.
    Later { attempts: u32, error: String, delay: Duration },
    /// The handler did not run: another process is making the external call, or died while making it.
    Waits,
}

/// What to do with a dead letter after a replay.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// This replay or another process has closed it.
    Nothing,
    /// Keep it open and record this failure.
    Note(Reason, String),
    /// It now waits for earlier versions of its sequence.
    Early(String),
    /// Retry it after this delay.
    PutOff(Duration),
}

/// Chooses the next step from a replay's result.
fn next(ended: Result<Option<Disposition>, &Failure>) -> Next {
    match ended {
        Ok(Some(Disposition::Filtered)) => Next::Note(
            Reason::Filter,
            "the handler's `when` says that it is not for it: drop it, or mend the filter".to_owned(),
        ),
        Ok(Some(Disposition::Skipped)) => Next::Note(
            Reason::Tombstone,
            "it has no payload, and the handler skips such messages: drop it".to_owned(),
        ),
        Ok(_) => Next::Nothing,
        Err(failure) => match (failure.kind(), failure.reason()) {
            (FailureKind::Environment | FailureKind::CommitUnknown, _) => Next::PutOff(RETRY_DELAY),
            (FailureKind::Cancelled, _) => Next::PutOff(Duration::ZERO),
            // Another worker was faster.
            (FailureKind::Superseded, _) => Next::Nothing,
            (_, Some(Reason::Early)) => Next::Early(failure.to_string()),
            (_, reason) => Next::Note(reason.unwrap_or(Reason::Failed), failure.to_string()),
        },
    }
}

impl<DB: Store> Replays<DB> {
    /// Replays dead letters until shutdown.
    ///
    /// Also finds dead letters that can be closed, and counts abandoned external calls. Both checks cover `every`
    /// consumer, including those whose messages other tasks process.
    pub(super) async fn run(mut self, every: BTreeMap<&'static str, ConsumerId>) {
        let mut log = Limiter::default();
        let calls = CallMetrics::new(every.keys().copied());
        let every: Vec<_> = every.into_values().collect();
        let mut looked_for_resent = Instant::now();
        while !*self.stopping.borrow() {
            let mut resent = Ok(());
            if looked_for_resent.elapsed() >= self.intervals.resent_poll {
                looked_for_resent = Instant::now();
                resent = self.look_for_resent(&every).await;
                // Ignore the error: the replay query below reports database outages.
                if let Ok(abandoned) = leases::abandoned(&self.pool).await {
                    calls.are_abandoned(&abandoned);
                }
            }
            let one = match self.take().await {
                Ok(Some(taken)) => self.deal_with(&taken, Duration::ZERO, None).await.map(|_| true),
                Ok(None) => Ok(false),
                Err(error) => Err(error),
            };
            match resent.and(one) {
                Ok(true) => continue,
                Ok(false) => {
                    if log.over("replays") {
                        info!("dead letters can be replayed again");
                    }
                }
                Err(error) => {
                    if let Some(repeats) = log.should_log("replays", Instant::now()) {
                        let error = Escaped(error);
                        warn!(repeats, "dead letters are not replayed, trying again: {error}");
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(self.intervals.replay_poll) => {}
                _ = self.stopping.wait_for(|stop| *stop) => {}
            }
        }
    }

    /// Schedules replays of dead letters whose events have since been applied. Each replay finds a duplicate and closes
    /// its dead letter.
    async fn look_for_resent(&self, every: &[ConsumerId]) -> Result<(), Failure> {
        let letters = replays::request_applied(&self.pool, every).await?;
        if letters > 0 {
            info!(letters, "events of dead letters were published again and applied: closing them");
        }
        Ok(())
    }

    fn ids(&self) -> Vec<ConsumerId> {
        self.consumers.values().map(|(id, _)| *id).collect()
    }

    /// Leases the next message that is due, if any.
    pub(super) async fn take(&self) -> Result<Option<LeasedMessage>, Failure> {
        replays::take(&self.pool, &self.ids(), LEASE).await
    }

    /// Processes a dead letter or stored message. Its handler may keep running for `drain` after shutdown begins.
    pub(super) async fn deal_with(
        &self,
        taken: &LeasedMessage,
        drain: Duration,
        breaker: Option<&SharedBreaker>,
    ) -> Result<ReplayOutcome, Failure> {
        let letter = &taken.letter;
        let Some((_, consumer)) = self.consumers.get(letter.consumer.as_str()) else {
            return Ok(ReplayOutcome::Later);
        };
        let crashes = taken.times.saturating_sub(1);
        if crashes >= MAX_CRASHES {
            return self.note(&**consumer, letter, Reason::Crashed, crashed(crashes)).await;
        }
        let counted = AtomicBool::new(true);
        let run = Run {
            pool: &self.pool,
            consumer: &**consumer,
            taken,
            drain,
            breaker,
            handling: &self.handling,
            counted,
        };
        let ended = match run.as_often_as_it_may(&self.stopping).await {
            Ok(Tried::Later { attempts, error, delay }) => {
                replays::try_later(&self.pool, letter.id, attempts, &error, delay).await?;
                return Ok(ReplayOutcome::Later);
            }
            Ok(Tried::Waits) => {
                replays::not_tried(&self.pool, taken, RETRY_DELAY).await?;
                return Ok(ReplayOutcome::Later);
            }
            Ok(Tried::Ended(disposition)) => Ok(disposition),
            Err(failure) => Err(failure),
        };
        match next(ended.as_ref().map(|disposition| *disposition)) {
            Next::Nothing => {
                if let Ok(Some(disposition)) = ended {
                    self.observers.counters.count(consumer.name(), disposition);
                    self.metrics.closed(consumer.name(), disposition == Disposition::Duplicate);
                    self.tell(consumer.name(), letter.id, None);
                }
                Ok(ReplayOutcome::Done)
            }
            Next::Note(reason, error) => self.note(&**consumer, letter, reason, error).await,
            Next::Early(error) => {
                self.tell(consumer.name(), letter.id, Some(error));
                Ok(ReplayOutcome::Later)
            }
            Next::PutOff(delay) => {
                if run.counted.load(Ordering::Relaxed) {
                    replays::give_back(&self.pool, letter.id, delay).await?;
                } else {
                    replays::not_tried(&self.pool, taken, delay).await?;
                }
                // Propagate the error, because the next message would fail too.
                ended.map(|_| ReplayOutcome::Later)
            }
        }
    }

    /// Records a permanent failure and leaves the dead letter open for an operator.
    async fn note(
        &self,
        consumer: &Consumer<DB>,
        letter: &DeadLetter,
        reason: Reason,
        error: String,
    ) -> Result<ReplayOutcome, Failure> {
        let (consumer, options, id) = (consumer.name(), consumer.options(), letter.id);
        let cause = Escaped(&error);
        if letter.reason == Reason::Stored.as_str() {
            warn!(consumer, letter = id, "a stored message is given up, it is a dead letter now: {cause}");
            let attempts = match reason {
                Reason::Failed => options.attempts,
                Reason::Crashed => MAX_CRASHES,
                _ => 1,
            };
            replays::give_up(&self.pool, id, reason, &error, attempts).await?;
        } else {
            warn!(consumer, letter = id, "a dead letter was run again and failed, it stays open: {cause}");
            replays::failed(&self.pool, id, reason, &error).await?;
        }
        self.metrics.failed(consumer);
        self.tell(consumer, id, Some(error.clone()));
        Ok(ReplayOutcome::GivenUp(reason, error))
    }

    fn tell(&self, consumer: &'static str, letter: i64, error: Option<String>) {
        self.observers.notify(&Notice::Replayed { consumer, letter, error });
    }
}

/// The context for running one leased message.
struct Run<'a, DB: Store> {
    pool: &'a Pool<DB>,
    consumer: &'a Consumer<DB>,
    taken: &'a LeasedMessage,
    /// How long the handler may keep running after shutdown begins.
    drain: Duration,
    breaker: Option<&'a SharedBreaker>,
    handling: &'a RwLock<()>,
    /// Whether a crash would currently count against this message.
    counted: AtomicBool,
}

impl<DB: Store> Run<'_, DB> {
    /// Runs the message while renewing its lease. Early, blocked and stored messages are retried like new ones; other
    /// dead letters get one attempt.
    async fn as_often_as_it_may(&self, stopping: &watch::Receiver<bool>) -> Result<Tried, Failure> {
        let letter = &self.taken.letter;
        let is_new = [Reason::Early, Reason::Blocked, Reason::Stored]
            .iter()
            .any(|reason| letter.reason == reason.as_str());
        let tried = u32::try_from(letter.attempts).unwrap_or(0);
        let left = if is_new { self.consumer.options().attempts.saturating_sub(tried).max(1) } else { 1 };
        let mut wait = FIRST_WAIT;
        let run = async {
            let _turn = unless_stopped(stopping, self.turn()).await??;
            let mut attempt = 1;
            loop {
                let failure = match self.once(attempt, stopping.clone()).await {
                    Ok(disposition) => {
                        if disposition == Some(Disposition::Applied) {
                            self.report_success(tried.saturating_add(attempt));
                        }
                        return Ok(Tried::Ended(disposition));
                    }
                    Err(failure) => failure,
                };
                let pause = failure.retry_after().unwrap_or(wait.min(LONGEST_WAIT));
                let (attempts, delay) = match failure.kind() {
                    FailureKind::Handler if self.report_failure(tried.saturating_add(attempt)) => {
                        (attempt, pause.max(LONGEST_WAIT))
                    }
                    FailureKind::Handler if attempt < left && pause <= LONGEST_WAIT => {
                        unless_stopped(stopping, tokio::time::sleep(pause)).await?;
                        wait = wait.saturating_mul(2);
                        attempt += 1;
                        continue;
                    }
                    FailureKind::Handler if attempt < left => (attempt, pause),
                    FailureKind::Cancelled if *stopping.borrow() => return Err(failure),
                    FailureKind::Cancelled if attempt == 1 => return Ok(Tried::Waits),
                    // The previous attempt's lease on the external call is still held.
                    FailureKind::Cancelled => (attempt - 1, RETRY_DELAY),
                    _ => return Err(failure),
                };
                let attempts = tried.saturating_add(attempts);
                return Ok(Tried::Later { attempts, error: report(&failure), delay });
            }
        };
        tokio::select! {
            biased;
            ended = run => ended,
            never = self.keep() => match never {},
        }
    }

    /// Reports a failed attempt to the circuit breaker. Returns whether the message is held.
    fn report_failure(&self, attempt: u32) -> bool {
        let (id, attempts) = (self.taken.letter.id, self.consumer.options().attempts);
        self.breaker
            .is_some_and(|shared| shared.with(|breaker, now| breaker.failed(now, id, attempt, attempts)))
    }

    fn report_success(&self, attempt: u32) {
        let Some(shared) = self.breaker else { return };
        for id in shared.with(|breaker, _| breaker.succeeded(1, attempt > 1)) {
            tokio::spawn(circuit::replay(self.pool.clone(), ParkedAt::Row(id)));
        }
    }

    /// Acquires the `handling` lock. A crash during the wait does not count against this message.
    async fn turn(&self) -> Result<impl Sized, Failure> {
        if self.taken.times <= 2 {
            if let Ok(turn) = self.handling.try_read() {
                return Ok(Either::Left(turn));
            }
        } else if let Ok(turn) = self.handling.try_write() {
            return Ok(Either::Right(turn));
        }
        self.counted.store(false, Ordering::Relaxed);
        replays::not_tried(self.pool, self.taken, LEASE).await?;
        let turn = match self.taken.times {
            ..=2 => Either::Left(self.handling.read().await),
            _ => Either::Right(self.handling.write().await),
        };
        self.counted.store(true, Ordering::Relaxed);
        replays::keep(self.pool, self.taken, LEASE).await?;
        Ok(turn)
    }

    /// Runs the message through the inbox once.
    async fn once(
        &self,
        attempt: u32,
        mut stopping: watch::Receiver<bool>,
    ) -> Result<Option<Disposition>, Failure> {
        let cancel = async move {
            // A dropped sender is not a shutdown signal.
            if stopping.wait_for(|stop| *stop).await.is_err() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(self.drain).await;
        };
        let (connections, message) = (Connections::of(self.pool), self.taken.letter.message());
        let job = Job::replay(&self.taken.letter, attempt);
        let ended = self.consumer.run(&connections, &[&message], &job, Box::pin(cancel)).await;
        let done = ended.map_err(|JobFailure { failure, .. }| failure)?;
        Ok(done.dispositions.into_iter().next())
    }

    /// Renews the message's lease for as long as this future is polled.
    async fn keep(&self) -> Infallible {
        loop {
            tokio::time::sleep(LEASE / 3).await;
            let kept = if self.counted.load(Ordering::Relaxed) {
                replays::keep(self.pool, self.taken, LEASE).await
            } else {
                replays::not_tried(self.pool, self.taken, LEASE).await
            };
            if let Err(error) = kept {
                tracing::debug!(%error, letter = self.taken.letter.id, "another worker may take it as well");
            }
        }
    }
}

/// Awaits a future, or fails with `Cancelled` if the worker shuts down first.
async fn unless_stopped<T>(
    stopping: &watch::Receiver<bool>,
    something: impl Future<Output = T>,
) -> Result<T, Failure> {
    let mut stopping = stopping.clone();
    tokio::select! {
        done = something => Ok(done),
        Ok(_) = stopping.wait_for(|stop| *stop) => {
            Err(Failure::new(FailureKind::Cancelled, "the worker stops before it is tried again"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_database_stopped_is_tried_again_and_what_the_message_did_is_noted() {
        let of = |kind| next(Err(&Failure::new(kind, "so it is")));
        let noted = |reason| Next::Note(reason, "so it is".to_owned());
        assert_eq!(of(FailureKind::Environment), Next::PutOff(RETRY_DELAY));
        assert_eq!(of(FailureKind::CommitUnknown), Next::PutOff(RETRY_DELAY));
        assert_eq!(of(FailureKind::Cancelled), Next::PutOff(Duration::ZERO));
        assert_eq!(of(FailureKind::Superseded), Next::Nothing);
        assert_eq!(of(FailureKind::Handler), noted(Reason::Failed));
        assert_eq!(of(FailureKind::Key), noted(Reason::Key));
        assert_eq!(of(FailureKind::Rejected), noted(Reason::Rejected));
        assert_eq!(of(FailureKind::TransactionEnded), noted(Reason::TransactionEnded));
    }

    #[test]
    fn a_letter_that_its_handler_does_not_want_stays_open() {
        for disposition in [Disposition::Filtered, Disposition::Skipped] {
            assert!(matches!(next(Ok(Some(disposition))), Next::Note(..)));
        }
        for disposition in [Disposition::Applied, Disposition::Duplicate] {
            assert_eq!(next(Ok(Some(disposition))), Next::Nothing);
        }
    }
}
