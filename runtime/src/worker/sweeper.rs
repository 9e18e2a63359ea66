//! Prunes expired keys in the background.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use sqlx::Pool;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};
use uuid::Uuid;

use super::notice::{Notice, Observers, time};
use handstamp_inbox::apply::banner::human;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::retention::{Pass, SweepLease, SweepReport};
use handstamp_inbox::store::Store;
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_kafka::{self as kafka, Kafka};
use handstamp_ops::health::Health;
use handstamp_ops::limiter::Limiter;
use handstamp_ops::maintenance::SweepMetrics;

/// How often to check whether a sweep is due. Each check costs one small statement per consumer.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
const SHORTEST_LOOK: Duration = Duration::from_millis(50);
/// The timeout for releasing a sweep lease at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sweeps a worker's consumers, one at a time.
pub(super) struct Sweeper<DB: Store> {
    pub(super) pool: Pool<DB>,
    pub(super) kafka: Kafka,
    /// The consumers to sweep, with their topics.
    pub(super) consumers: Vec<Swept>,
    /// Overrides the sweep interval derived from the retention window.
    pub(super) interval: Option<Duration>,
    /// The directory to which daily tables are exported before pruning.
    pub(super) archive: Option<PathBuf>,
    pub(super) observers: Observers,
    pub(super) health: Health,
}

/// A consumer whose keys expire.
#[derive(Clone, Debug)]
pub(super) struct Swept {
    pub(super) name: &'static str,
    pub(super) id: ConsumerId,
    pub(super) topics: Vec<String>,
    /// Whether the consumer uses daily tables.
    pub(super) by_day: bool,
}

struct Running<DB: Store> {
    sweeper: Sweeper<DB>,
    /// Identifies this sweeper as the holder of a lease.
    name: Arc<str>,
    log: Limiter,
    metrics: SweepMetrics,
    /// The number of consecutive failed sweeps per consumer.
    failures: BTreeMap<ConsumerId, u32>,
}

impl<DB: Store> Sweeper<DB> {
    /// Runs until shutdown.
    pub(super) async fn run(self, mut stopping: watch::Receiver<bool>) {
        let (consumers, pool) = (self.consumers.clone(), self.pool.clone());
        let look = self.interval.map_or(POLL_INTERVAL, |every| every.clamp(SHORTEST_LOOK, POLL_INTERVAL));
        let name = name();
        let mut running = Running {
            sweeper: self,
            name: Arc::clone(&name),
            log: Limiter::default(),
            metrics: SweepMetrics::new(consumers.iter().map(|consumer| consumer.name)),
            failures: BTreeMap::new(),
        };
        let work = async {
            loop {
                for consumer in &consumers {
                    running.look_after(consumer).await;
                }
                sleep(look).await;
            }
        };
        // Shutdown interrupts a running batch: its connection closes, and the server rolls it back.
        tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => {}
            () = work => {}
        }
        for Swept { name: consumer, id, .. } in consumers {
            let let_go = Pass::release_lease(&pool, id, &name);
            if !matches!(timeout(RELEASE_TIMEOUT, let_go).await, Ok(Ok(()))) {
                debug!(consumer, "the turn to sweep was not given up: it ends by itself in two minutes");
            }
        }
    }
}

impl<DB: Store> Running<DB> {
    async fn look_after(&mut self, swept: &Swept) {
        let Swept { name: consumer, id, .. } = *swept;
        match self.pass(swept).await {
            Ok(()) => {
                self.failures.remove(&id);
                self.sweeper.health.update(|health| health.swept(consumer, None));
            }
            Err(failure) => {
                let failures = self.failures.entry(id).or_default();
                *failures = failures.saturating_add(1);
                self.metrics.failed(consumer);
                if let Some(repeats) = self.log.should_log(&format!("{consumer} sweep"), Instant::now()) {
                    warn!(
                        consumer,
                        repeats,
                        "keys that have expired were not forgotten, trying again; nothing else is held up, the \
                         inbox grows meanwhile: {failure}"
                    );
                }
                let (error, failures) = (failure.to_string(), *failures);
                self.sweeper.health.update(|health| health.swept(consumer, Some((failures, error.clone()))));
                self.sweeper.observers.notify(&Notice::SweepFailed { consumer, error, failures });
            }
        }
    }

    async fn pass(&mut self, swept: &Swept) -> Result<(), Failure> {
        let Swept { name: consumer, id, .. } = *swept;
        let Sweeper { pool, interval, .. } = &self.sweeper;
        let interval = *interval;
        let Ok(mut turn) = SweepLease::take(pool, id, &self.name, false).await? else { return Ok(()) };
        self.take_marks(swept, &mut turn).await?;
        let began = Instant::now();
        let finished = if swept.by_day {
            let archive = self.sweeper.archive.clone();
            match turn.begin_days(consumer, None, interval).await? {
                Some(pass) => pass.archived_in(archive).finish().await?,
                None => None,
            }
        } else {
            match turn.begin(None, interval).await? {
                Some(pass) => pass.finish(true).await?,
                None => None,
            }
        };
        if let Some(figures) = finished {
            self.over(consumer, &figures, began.elapsed());
        }
        Ok(())
    }

    /// Fetches end offsets and records how far the consumer has caught up. If Kafka does not respond, the retention
    /// cutoff does not advance.
    async fn take_marks(&mut self, swept: &Swept, turn: &mut SweepLease<DB>) -> Result<(), Failure> {
        let (consumer, topics) = (swept.name, swept.topics.clone());
        let partitions = turn.partitions().await?;
        let kafka = self.sweeper.kafka.clone();
        let asked = tokio::task::spawn_blocking(move || kafka::ends(&kafka, &partitions, &topics)).await;
        let found = asked
            .unwrap_or_else(|panic| kafka::Ends { error: Some(panic.to_string()), ..Default::default() });
        turn.mark(&found.read).await?;
        turn.hold_back_for(found.unread);
        for topic in &found.missing {
            if let Some(repeats) = self.log.should_log(&format!("{consumer} {topic} missing"), Instant::now())
            {
                warn!(
                    consumer,
                    repeats,
                    "topic `{topic}` is gone, and the consumer's progress on it keeps old keys from being forgotten: \
                     `handstamp progress drop {consumer} --topic {topic}` ends that"
                );
            }
        }
        if let Some(error) = found.error
            && let Some(repeats) = self.log.should_log(&format!("{consumer} ends"), Instant::now())
        {
            warn!(
                consumer,
                repeats,
                "Kafka does not tell where logs end, so that no more keys are forgotten than before: {error}"
            );
        }
        Ok(())
    }

    fn over(&mut self, consumer: &'static str, figures: &SweepReport, took: Duration) {
        let SweepReport { deleted, window, horizon, forgotten_before, oldest, vanished, days_until, .. } =
            figures;
        debug!(consumer, deleted, "forgot keys that were older than {}", human(window.span()));
        for stuck in horizon.stuck() {
            let (topic, partition) = (&stuck.topic, stuck.partition);
            let kind = format!("{consumer} {topic} {partition} stuck");
            if let Some(repeats) = self.log.should_log(&kind, Instant::now()) {
                warn!(
                    consumer,
                    repeats,
                    "{topic}[{partition}] has not been read to its end for more than {}, and keeps old keys from being \
                     forgotten: if it is stuck, see the lines about it; if nobody reads the topic any more, `handstamp \
                     progress drop {consumer} --topic {topic}` ends that",
                    human(window.span())
                );
            }
        }
        if vanished.is_some()
            && let Some(repeats) = self.log.should_log(&format!("{consumer} vanished"), Instant::now())
        {
            warn!(
                consumer,
                repeats,
                "keys that are to be remembered for {} are gone from the inbox, and handstamp has not deleted them: what \
                 comes again of them may be applied a second time. Look for a job or a person that deletes from the \
                 inbox (a size cap?), and stop it",
                human(window.span())
            );
        }
        let oldest = oldest.map(time);
        self.metrics.swept(consumer, *deleted, window.span(), oldest, vanished.is_some());
        if let Some(day) = days_until {
            self.metrics.has_days_until(consumer, day.end());
        }
        self.sweeper.observers.notify(&Notice::Swept {
            consumer,
            deleted: *deleted,
            took,
            window: window.span(),
            horizon: horizon.is_open().then(|| time(horizon.stamped_at())),
            forgotten_before: forgotten_before.map(time),
            oldest,
            vanished: vanished.map(time),
            held_back_by: horizon.slowest().map(|slowest| (slowest.topic.as_str().into(), slowest.partition)),
            stuck: horizon.stuck().len(),
        });
    }
}

/// Returns a unique sweeper name that identifies the process to operators.
fn name() -> Arc<str> {
    static NUMBER: AtomicU32 = AtomicU32::new(1);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let host = std::env::var("HOSTNAME").unwrap_or_default();
    format!("{host} process {} sweeper {number} {}", std::process::id(), Uuid::now_v7().simple()).into()
}
