//! A worker that runs in the background of a test.

use std::collections::BTreeSet;
use std::time::Duration;

use handstamp::{Disposition, Notice, Position, Store, WorkerBuilder, WorkerError};
use handstamp_ops::Intervals;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

/// The timeout for operations that are quick on an idle machine.
const SOON: Duration = Duration::from_secs(30);

/// The `session.timeout.ms` of a worker that must stay in its group. It outlasts the stalls of an overloaded machine, and
/// a member that failed to leave still expires within a test's timeout.
pub const SESSION_TIMEOUT_MS: &str = "15000";

/// A running worker and its notices.
#[derive(Debug)]
pub struct Running {
    notices: mpsc::UnboundedReceiver<Notice>,
    heard: Vec<Notice>,
    stop: Option<oneshot::Sender<()>>,
    run: JoinHandle<Result<(), WorkerError>>,
}

impl Running {
    /// Starts a worker that polls more often than the default.
    #[must_use]
    pub fn start<DB: Store, S: Send + 'static>(builder: WorkerBuilder<DB, S>) -> Self {
        let second = Duration::from_secs(1);
        let intervals = Intervals {
            inspect: second,
            replay_poll: second / 2,
            resent_poll: second * 2,
            ..Intervals::default()
        };
        Self::with_intervals(builder, intervals)
    }

    /// Starts a worker whose drain outlasts the timeout of [`Self::ended`], so a drain that hangs fails the test.
    #[must_use]
    pub fn with_long_drain<DB: Store, S: Send + 'static>(builder: WorkerBuilder<DB, S>) -> Self {
        Self::with_intervals(builder, Intervals { drain: 2 * SOON, ..Intervals::default() })
    }

    /// Starts a worker with these timers.
    #[must_use]
    pub fn with_intervals<DB: Store, S: Send + 'static>(
        builder: WorkerBuilder<DB, S>,
        intervals: Intervals,
    ) -> Self {
        let (told, notices) = mpsc::unbounded_channel();
        let (stop, stopping) = oneshot::channel();
        let builder = builder
            .intervals(intervals)
            .observe(move |notice| {
                // The test may have dropped the receiver.
                let _gone = told.send(notice.clone());
            })
            .with_graceful_shutdown(async {
                if stopping.await.is_err() {
                    std::future::pending::<()>().await;
                }
            });
        Self { notices, heard: Vec::new(), stop: Some(stop), run: tokio::spawn(builder.run()) }
    }

    /// Returns the next matching notice, skipping others.
    pub async fn next(&mut self, limit: Duration, wanted: impl Fn(&Notice) -> bool) -> Notice {
        let deadline = Instant::now() + limit;
        loop {
            match timeout_at(deadline, self.notices.recv()).await {
                Ok(Some(notice)) => {
                    self.heard.push(notice.clone());
                    if wanted(&notice) {
                        return notice;
                    }
                }
                Ok(None) => {
                    panic!("the worker ended: {:?}; before: {:#?}", (&mut self.run).await, self.last())
                }
                Err(elapsed) => {
                    panic!("no matching notice within {limit:?} ({elapsed}); received: {:#?}", self.last())
                }
            }
        }
    }

    /// Waits until `count` more messages are processed, and returns their positions and outcomes.
    /// A redelivered message counts again.
    pub async fn until_done(&mut self, count: usize) -> Vec<(Position, Disposition)> {
        let mut done = Vec::with_capacity(count);
        while done.len() < count {
            let notice = self.next(SOON, |notice| matches!(notice, Notice::Done { .. })).await;
            if let Notice::Done { position, disposition, .. } = notice {
                done.push((position, disposition));
            }
        }
        done
    }

    /// Waits until `next` is committed to Kafka for a partition, which then has nothing left to commit.
    /// The timeout restarts whenever another offset of the partition is processed.
    pub async fn until_committed(&mut self, partition: i32, next: i64) {
        let mut processed = BTreeSet::new();
        loop {
            let notice = self
                .next(SOON, |notice| match notice {
                    Notice::OffsetsCommitted { offsets, error: None, .. } => {
                        offsets.iter().any(|at| at.partition == partition && at.offset == next)
                    }
                    Notice::Done { position, .. } => {
                        position.partition == partition && !processed.contains(&position.offset)
                    }
                    _ => false,
                })
                .await;
            let Notice::Done { position, .. } = notice else { return };
            processed.insert(position.offset);
        }
    }

    /// Returns all notices so far, including skipped ones.
    pub fn heard(&mut self) -> &[Notice] {
        while let Ok(notice) = self.notices.try_recv() {
            self.heard.push(notice);
        }
        &self.heard
    }

    /// Requests a shutdown without waiting for it.
    pub fn ask_to_stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ended = stop.send(());
        }
    }

    /// Shuts the worker down, and returns the result of `run`.
    ///
    /// # Errors
    /// Those of the worker.
    pub async fn stop(mut self) -> Result<(), WorkerError> {
        self.ask_to_stop();
        self.ended().await
    }

    /// Drops the worker without a shutdown, so that it gives nothing back.
    pub async fn kill(self) {
        self.run.abort();
        let _cancelled = self.run.await;
    }

    /// Waits until `run` returns, by itself or because it was asked to.
    ///
    /// # Errors
    /// Those of the worker.
    pub async fn ended(&mut self) -> Result<(), WorkerError> {
        let ended = timeout(SOON, &mut self.run).await;
        ended
            .unwrap_or_else(|_| panic!("still running, after: {:#?}", self.last()))
            .expect("run does not panic")
    }

    fn last(&self) -> &[Notice] {
        &self.heard[self.heard.len().saturating_sub(20)..]
    }
}
