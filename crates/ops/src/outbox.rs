//! The background task that publishes outbox events.

use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::warn;

use crate::health::Health;
use crate::limiter::Limiter;
use crate::metrics::{OutboxMetrics, Relayed};
use crate::tasks::MaintenanceTask;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_core::sink::{Sent, Sink};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::outbox::{self, Held, RefusedEvent};

/// How often the relay polls an empty outbox. This bounds a new event's wait while the relay is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for broker acknowledgements. The relay locks the shards meanwhile, or the whole database on SQLite.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the relay counts the backlog.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before retrying a rejected event, in seconds.
const AGAIN_IN: i32 = 10;

/// Sends outbox events, and deletes them once the broker acknowledges them.
pub struct OutboxRelay<DB: Store, S> {
    pool: Pool<DB>,
    sender: S,
    log: Limiter,
    metrics: OutboxMetrics,
    health: Health,
    counted: Option<Instant>,
}

/// The numbers of events sent and rejected in one pass.
#[derive(Default)]
struct Passed {
    sent: usize,
    refused: usize,
}

impl<DB: Store, S: Sink> MaintenanceTask for OutboxRelay<DB, S> {
    const ACTIVITY: &'static str = "sending outbox events";
    const DRAIN: Option<Duration> = Some(Duration::from_secs(5));

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        self.count().await;
        let Passed { sent, refused } = self.send_next().await?;
        Ok(if sent + refused == 0 { POLL_INTERVAL } else { Duration::ZERO })
    }
}

impl<DB: Store, S: Sink> OutboxRelay<DB, S> {
    pub fn new(pool: &Pool<DB>, sender: S) -> Self {
        let metrics = OutboxMetrics::new();
        Self {
            pool: pool.clone(),
            sender,
            log: Limiter::default(),
            metrics,
            health: Health::default(),
            counted: None,
        }
    }

    /// Reports the backlog to a worker's health.
    pub fn with_health(self, health: &Health) -> Self {
        Self { health: health.clone(), ..self }
    }

    /// Sends events until none are due, or until a whole retry interval has produced only rejections.
    pub async fn drain(mut self) -> Result<(), String> {
        let again = Duration::from_secs(u64::from(AGAIN_IN.unsigned_abs()));
        let mut sent_at = Instant::now();
        loop {
            match self.send_next().await? {
                Passed { sent: 0, refused: 0 } => return Ok(()),
                Passed { sent: 0, .. } if sent_at.elapsed() >= again => return Ok(()),
                Passed { sent: 0, .. } => {}
                Passed { .. } => sent_at = Instant::now(),
            }
        }
    }

    /// Sends the next events.
    async fn send_next(&mut self) -> Result<Passed, String> {
        let Some(held) = Held::next(&self.pool).await.map_err(text)? else { return Ok(Passed::default()) };
        let events: Vec<_> = held.events.iter().map(|waiting| &waiting.event).collect();
        let answers = self.sender.send(&events, SEND_TIMEOUT).await.map_err(|error| error.to_string())?;
        let (mut sent, mut refused, mut failed) = (Vec::new(), Vec::new(), None);
        for (waiting, answer) in held.events.iter().zip(answers) {
            let (shard, id) = (waiting.shard, waiting.id);
            match answer {
                Sent::Acknowledged => sent.push((shard, id)),
                Sent::Refused { error, .. } => {
                    self.metrics.sent(Relayed::Refused, 1);
                    let kind = &waiting.event.topic;
                    if let Some(repeats) = self.log.should_log(kind, Instant::now()) {
                        let event = Escaped(&waiting.event.event_id).to_string();
                        let error = Escaped(&error);
                        warn!(
                            event,
                            repeats, "an event is not published, and what follows of its key waits: {error}"
                        );
                    }
                    refused.push(RefusedEvent { shard, id, error, again_in: AGAIN_IN });
                }
                Sent::Pending => {}
                Sent::Unknown(error) => {
                    self.metrics.sent(Relayed::Failed, 1);
                    failed.get_or_insert(error);
                }
            }
        }
        held.done(&sent, &refused).await.map_err(text)?;
        self.metrics.sent(Relayed::Copied, sent.len());
        if let Some(error) = failed {
            return Err(error);
        }
        Ok(Passed { sent: sent.len(), refused: refused.len() })
    }

    async fn count(&mut self) {
        if self.counted.is_some_and(|counted| counted.elapsed() < COUNT_INTERVAL) {
            return;
        }
        self.counted = Some(Instant::now());
        // Ignore the error: the next pass reports database outages.
        if let Ok(depth) = outbox::depth(&self.pool).await {
            self.metrics.waits(depth.events, depth.oldest);
            let (pending, refused) = (depth.events.unsigned_abs(), depth.refused.unsigned_abs());
            self.health.update(|health| health.outbox_counted(pending, refused));
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
fn text(failure: Failure) -> String {
    failure.to_string()
}
