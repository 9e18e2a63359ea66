//! A queue, a database, and workers that can be killed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{AssertSqlSafe, SqlitePool};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::TestQueue;
use super::handlers::{by_key, in_order, unordered};
use super::tap::{Controls, Fault, TICK, Tap, event_id};
use crate::queue::{AnySource, erase};
use crate::{Message, Worker, WorkerError};
use handstamp_core::source::{Delivery, Demand, Source, SourceError, Terms};
use handstamp_flow::Order;
use handstamp_inbox::dead_letters;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_ops::Intervals;

const PATIENCE: Duration = Duration::from_mins(2);

pub(super) fn event(id: &str, unit: &str) -> Message {
    Message::builder().header("event_id", id).key(unit).payload(id).build()
}

/// Returns events that are spread over `units` ordering units.
pub(super) fn events(numbers: std::ops::Range<usize>, units: usize) -> Vec<Message> {
    numbers.map(|number| event(&format!("event-{number:04}"), &format!("unit-{}", number % units))).collect()
}

pub(super) async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(TICK).await;
    }
}

/// A worker with its own Tokio runtime. Dropping that runtime closes its connections as a crash would.
pub(super) struct Process {
    pub(super) controls: Arc<Controls>,
    stop: oneshot::Sender<()>,
    kill: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<(), WorkerError>>,
}

impl Process {
    pub(super) fn spawn(database: &SqlitePool, source: AnySource, fault: Fault, order: Order) -> Self {
        let controls = Arc::new(Controls::default());
        controls.lock().fault = fault;
        let ((stop, stopped), (kill, killed), (end, ended)) =
            (oneshot::channel(), oneshot::channel(), oneshot::channel());
        let (options, tap) = ((*database.connect_options()).clone(), Tap(source, Arc::clone(&controls)));
        let run = async move {
            let short = Duration::from_millis(250);
            let worker = Worker::builder(SqlitePool::connect_lazy_with(options))
                .state(Arc::clone(&tap.1))
                .intervals(Intervals {
                    replay_poll: short,
                    catch_up: short,
                    drain: 4 * short,
                    ..Intervals::default()
                })
                .with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
            let worker = match order {
                Order::Key => worker.consume_from::<by_key>(tap),
                Order::None => worker.consume_from::<unordered>(tap),
                _ => worker.consume_from::<in_order>(tap),
            };
            tokio::select! {
                result = worker.run() => result,
                _ = killed => Ok(()),
            }
        };
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let result = runtime.block_on(run);
            runtime.shutdown_background();
            if let Err(error) = &result {
                eprintln!("a worker ended: {error}");
            }
            let _unobserved = end.send(result);
        });
        Self { controls, stop, kill, ended }
    }

    pub(super) async fn kill(self) {
        drop(self.kill);
        self.ended
            .await
            .expect("the worker panicked; its message above names the cause")
            .expect("the worker failed before it was killed");
    }

    /// Waits for a worker that is expected to end by itself. Returns `None` if it keeps running.
    pub(super) async fn ended(self) -> Option<Result<(), WorkerError>> {
        tokio::time::timeout(PATIENCE, self.ended).await.ok()?.ok()
    }

    pub(super) async fn stop(self) -> Result<(), WorkerError> {
        drop(self.stop);
        let ended = tokio::time::timeout(Duration::from_secs(30), self.ended).await;
        ended
            .expect("the worker did not stop within its grace period")
            .expect("the worker panicked; its message above names the cause")
    }
}

pub(super) struct Scene<'a, Q> {
    queue: &'a Q,
    pub(super) pool: SqlitePool,
    pub(super) terms: Terms,
    /// The queue's deadline, or a nominal one.
    pub(super) hold: Duration,
    _folder: tempfile::TempDir,
}

impl<'a, Q: TestQueue> Scene<'a, Q> {
    pub(super) async fn new(queue: &'a Q, backlog: &[Message]) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let options =
            SqliteConnectOptions::new().filename(folder.path().join("inbox.db")).create_if_missing(true);
        let pool =
            SqlitePool::connect_with(options.journal_mode(SqliteJournalMode::Wal)).await.expect("a database");
        crate::migrate(&pool).await.expect("the migrations");
        let (source, terms) = open(queue).await;
        source.close().await;
        let this = Self {
            queue,
            pool,
            hold: terms.hold.unwrap_or(Duration::from_millis(500)),
            terms,
            _folder: folder,
        };
        this.execute("CREATE TABLE effects (event TEXT NOT NULL)".into()).await;
        if !backlog.is_empty() {
            queue.publish(backlog).await;
        }
        this
    }

    pub(super) fn start(&self, fault: Fault) -> Process {
        Process::spawn(&self.pool, erase(self.queue.source()), fault, Order::Partition)
    }

    pub(super) async fn execute(&self, sql: String) {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await.expect("a statement");
    }

    /// Makes inserts into these tables of the inbox fail, or work again.
    pub(super) async fn set_failing(&self, tables: &[&str], is_failing: bool) {
        for table in tables {
            self.execute(if is_failing {
                format!("CREATE TRIGGER {table} BEFORE INSERT ON handstamp_{table} BEGIN SELECT RAISE(ABORT, 'outage'); END")
            } else {
                format!("DROP TRIGGER {table}")
            })
            .await;
        }
    }

    /// Returns the applied events in order.
    pub(super) async fn effects(&self) -> Vec<String> {
        sqlx::query_scalar("SELECT event FROM effects ORDER BY rowid")
            .fetch_all(&self.pool)
            .await
            .expect("the effects")
    }

    /// Waits for as long as events are being applied.
    pub(super) async fn until_applied(&self, count: usize) {
        let applied = async || {
            let rows: u32 = sqlx::query_scalar("SELECT count(*) FROM effects")
                .fetch_one(&self.pool)
                .await
                .expect("the effects");
            rows as usize
        };
        while let seen = applied().await
            && seen < count
        {
            until(&format!("{count} events are applied"), async || applied().await > seen).await;
        }
    }

    pub(super) async fn dead_letters(&self) -> Vec<WaitingRow> {
        dead_letters::list(&self.pool, None, false, 100).await.expect("the dead letters")
    }

    /// Lets a worker finish. Then checks that each expected event was applied once, that the open dead letters have
    /// these reasons, and that the queue is empty.
    pub(super) async fn verify(&self, worker: Process, expected: &[Message], reasons: &[&str]) {
        self.until_applied(expected.len()).await;
        // Deliveries to dead workers return within this time.
        let quiet = self.hold + Duration::from_secs(1);
        until("deliveries end", async || {
            let received = worker.controls.lock().received.len();
            sleep(quiet).await;
            let record = worker.controls.lock();
            record.receives > 0 && record.received.len() == received
        })
        .await;
        worker.stop().await.expect("the worker failed");
        let (mut effects, mut expected) =
            (self.effects().await, expected.iter().map(event_id).collect::<Vec<_>>());
        effects.sort();
        expected.sort();
        assert_eq!(effects, expected, "each event must be applied exactly once");
        assert_eq!(
            self.dead_letters().await.iter().map(|letter| &letter.reason).collect::<Vec<_>>(),
            reasons,
            "the dead letters have other reasons than expected"
        );
        let (source, _) = open(self.queue).await;
        let left = receive(&source, quiet).await;
        assert_eq!(left.map(|delivery| event_id(&delivery.message)), None, "the queue is not empty");
        source.close().await;
    }
}

/// Receives at most one message. Like a worker, it reconnects if the broker is unavailable.
pub(super) async fn receive<S: Source>(source: &S, wait: Duration) -> Option<Delivery<S::Receipt>> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match source.receive(1, wait).await {
            Err(SourceError::Unavailable(_)) if Instant::now() < deadline => {}
            received => return received.expect("`receive` failed").pop(),
        }
        source.close().await;
        sleep(TICK).await;
        connect(source).await;
    }
}

async fn connect(source: &impl Source) -> Terms {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match source.open(&demand()).await {
            Err(SourceError::Unavailable(_)) if Instant::now() < deadline => {}
            opened => return opened.expect("`open` failed"),
        }
        sleep(TICK).await;
    }
}

pub(super) fn demand() -> Demand {
    Demand::new("conformance")
}

pub(super) async fn open<Q: TestQueue>(queue: &Q) -> (Q::Source, Terms) {
    let source = queue.source();
    let terms = connect(&source).await;
    (source, terms)
}
