//! The background task that publishes outbox events.

use std::time::{Duration, Instant};

use sqlx::Pool;
use tokio::time::timeout;
use tracing::warn;

use crate::limiter::Limiter;
use crate::metrics::{OutboxMetrics, Relayed};
use crate::tasks::MaintenanceTask;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_core::sink::{KAFKA, NewEvent, Sent, Sink};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::outbox::{Held, RefusedEvent};

/// How often the relay polls an empty outbox. This bounds a new event's wait while the relay is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for broker acknowledgements. Twice this must fit in a relay's lease.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a rejected event, in seconds.
const AGAIN_IN: i32 = 10;

/// Sends one destination's events, and deletes them once the broker acknowledges them.
pub struct OutboxRelay<DB: Store, S> {
    pool: Pool<DB>,
    destination: String,
    sender: S,
    log: Limiter,
    metrics: OutboxMetrics,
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
        let Passed { sent, refused } =
            self.send_next().await.map_err(|error| format!("{}: {error}", self.destination))?;
        Ok(if sent + refused == 0 { POLL_INTERVAL } else { Duration::ZERO })
    }
}

impl<DB: Store, S: Sink> OutboxRelay<DB, S> {
    pub fn new(pool: &Pool<DB>, destination: &str, sender: S) -> Self {
        let (pool, destination) = (pool.clone(), destination.to_owned());
        Self { pool, destination, sender, log: Limiter::default(), metrics: OutboxMetrics::new() }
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
        let Some(held) = Held::next(&self.pool, &self.destination).await.map_err(text)? else {
            return Ok(Passed::default());
        };
        let events: Vec<_> = held.events.iter().map(|waiting| &waiting.event).collect();
        let answers = self.send(&events).await;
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
                            destination = self.destination,
                            repeats,
                            "the broker refused an event, which blocks its key: {error}"
                        );
                    }
                    // PostgreSQL cannot store NUL in text.
                    let error = error.replace('\0', "\\0");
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

    /// Returns one result per event, even if the sink fails or hangs.
    async fn send(&mut self, events: &[&NewEvent]) -> Vec<Sent> {
        let error = match timeout(SEND_TIMEOUT * 2, self.sender.send(events, SEND_TIMEOUT)).await {
            Ok(Ok(results)) if results.len() == events.len() => return results,
            Ok(Ok(results)) => {
                format!("the sink returned {} result(s) for {} event(s)", results.len(), events.len())
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the broker did not respond in time".to_owned(),
        };
        events.iter().map(|_| Sent::Unknown(error.clone())).collect()
    }
}

/// Says what to check when events for `destination` are not being sent.
pub fn relay_advice(destination: &str) -> String {
    match destination {
        KAFKA => "Check that a worker with `.kafka(…)` or `handstamp relay` is running and can reach Kafka, or select \
                  another broker with `Record::via`".to_owned(),
        sink => format!("Check that a worker with `.publish_to({sink:?}, …)` is running and can reach its broker"),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
fn text(failure: Failure) -> String {
    failure.to_string()
}
