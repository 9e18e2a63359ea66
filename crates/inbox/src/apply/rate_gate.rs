//! Makes a process's external calls wait for their permits under a rate limit. They hold no connection or lease meanwhile.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::calls::CallLeaseResult;
use crate::failure::{CancelCause, Failure};
use handstamp_flow::RateLimit;

/// A message that would wait longer goes back to the table, or to the caller of `apply`.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long before the next permit a worker leases a message for it.
const LEAD: Duration = Duration::from_millis(250);

tokio::task_local! {
    static UNLIMITED: ();
}

/// Runs `work` without rate limits, for the test kit. A worker with the same handlers keeps its limits.
pub async fn without_rate_limits<T>(work: impl Future<Output = T>) -> T {
    UNLIMITED.scope((), work).await
}

/// Requests a lease with `begin` until it comes with its permits. Fails with `RateLimited` if they do not come soon.
///
/// A call waits for its tenant's permit outside the gate, where it delays no other tenant.
pub(super) async fn take_permits<F: Future<Output = Result<Option<CallLeaseResult>, Failure>>>(
    gate: Option<&RateGate>,
    begin: impl Fn() -> F,
) -> Result<Option<CallLeaseResult>, Failure> {
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        let result = match gate {
            Some(gate) => gate.take(&begin).await?,
            None => begin().await?,
        };
        let Some(wait) = result.as_ref().and_then(|result| result.permits.tenant_wait) else {
            return Ok(result);
        };
        if Instant::now() + wait > deadline {
            let refusal =
                Failure::cancelled(CancelCause::RateLimited, "the tenant has reached its `rate_limit`");
            return Err(refusal.with_retry_after(wait));
        }
        sleep(wait).await;
    }
}

/// One handler's calls in this process.
pub struct RateGate {
    limit: RateLimit,
    /// Held by the call that asks for the next permit. The others wait in order.
    asking: tokio::sync::Mutex<()>,
    /// A request that leaves before this would get no permit.
    next: Mutex<Instant>,
    /// Has a receiver for each leased message that has not had its permit.
    places: watch::Sender<()>,
    left: Arc<Notify>,
}

/// Counts a leased message as waiting for its permit, until it leaves or is dropped.
#[derive(Debug)]
pub struct Place {
    counted: Mutex<Option<watch::Receiver<()>>>,
    left: Arc<Notify>,
}

impl Place {
    pub fn leave(&self) {
        self.counted.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.left.notify_one();
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.leave();
    }
}

impl RateGate {
    pub(super) fn new(limit: RateLimit) -> Self {
        Self {
            limit,
            asking: tokio::sync::Mutex::default(),
            next: Mutex::new(Instant::now()),
            places: watch::Sender::default(),
            left: Arc::default(),
        }
    }

    pub(super) fn is_enforced() -> bool {
        UNLIMITED.try_with(|()| ()).is_err()
    }

    /// Waits until messages could soon have their permits, and returns how many.
    pub async fn room(&self) -> usize {
        loop {
            match self.limit.lookahead().saturating_sub(self.places.receiver_count()) {
                0 => self.left.notified().await,
                room if self.next() <= Instant::now() + LEAD => return room,
                _ => sleep_until(self.next() - LEAD).await,
            }
        }
    }

    pub fn place(&self) -> Arc<Place> {
        Arc::new(Place { counted: Mutex::new(Some(self.places.subscribe())), left: Arc::clone(&self.left) })
    }

    /// Requests a lease with `begin` until it comes with a permit. Fails with `RateLimited` if none comes soon.
    async fn take<F: Future<Output = Result<Option<CallLeaseResult>, Failure>>>(
        &self,
        begin: impl Fn() -> F,
    ) -> Result<Option<CallLeaseResult>, Failure> {
        let deadline = Instant::now() + MAX_WAIT;
        let _asking = timeout_at(deadline, self.asking.lock()).await.map_err(|_| self.refusal())?;
        while self.next() <= deadline && Instant::now() <= deadline {
            sleep_until(self.next()).await;
            let asked = Instant::now();
            let result = begin().await?;
            let Some(decision) = result.as_ref().and_then(|result| result.permits.consumer) else {
                return Ok(result);
            };
            let wait = decision.next_request_in(asked.elapsed(), uuid::Uuid::now_v7().as_u64_pair().1);
            *self.next.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + wait;
            if decision.permit.is_some() {
                return Ok(result);
            }
        }
        Err(self.refusal())
    }

    pub(super) fn refusal(&self) -> Failure {
        Failure::cancelled(CancelCause::RateLimited, "the consumer has reached its `rate_limit`")
            .with_retry_after(self.next().saturating_duration_since(Instant::now()))
    }

    fn next(&self) -> Instant {
        *self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
