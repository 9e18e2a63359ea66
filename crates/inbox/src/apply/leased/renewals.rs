//! Keeps the leases of a handler's external calls. Renewals that wait together share a statement, so any number of
//! calls need one connection.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use sqlx::Pool;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use crate::api::Store;
use crate::calls::{self, Lease};
use crate::compact::spawn_boxed;

#[derive(Default)]
pub(in crate::apply) struct Renewals {
    waiting: Mutex<Vec<(Lease, oneshot::Sender<Option<bool>>)>>,
    /// Held while a statement runs.
    sending: tokio::sync::Mutex<()>,
}

impl Renewals {
    /// Renews a lease, and returns once it is lost. If the database is unreachable, the lease remains valid for `duration`
    /// after the last renewal, `since`.
    pub(super) async fn until_lost<DB: Store>(
        self: &Arc<Self>,
        pool: &Pool<DB>,
        lease: Lease,
        duration: Duration,
        since: &mut Instant,
    ) {
        let (mut due, mut requests) = (*since + duration / 3, FuturesUnordered::new());
        while since.elapsed() < duration {
            tokio::select! {
                biased;
                Some((requested_at, result)) = requests.next() => match result {
                    Ok(Some(true)) => {
                        *since = Instant::max(*since, requested_at);
                        due = *since + duration / 3;
                    }
                    Ok(Some(false)) => return,
                    Ok(None) | Err(_) => {}
                },
                // It asks again while a request is unanswered, whose connection may have gone silent.
                () = sleep_until(due.min(*since + duration)) => {
                    let requested_at = Instant::now();
                    requests.push(self.request(pool, lease, duration).map(move |result| (requested_at, result)));
                    due = requested_at + duration / 6;
                }
            }
        }
    }

    fn request<DB: Store>(
        self: &Arc<Self>,
        pool: &Pool<DB>,
        lease: Lease,
        duration: Duration,
    ) -> oneshot::Receiver<Option<bool>> {
        let (sender, result) = oneshot::channel();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // The statement has its own task, because the call that asked first may end meanwhile.
        if waiting.is_empty() {
            spawn_boxed(Arc::clone(self).send(pool.clone(), duration));
        }
        waiting.push((lease, sender));
        result
    }

    async fn send<DB: Store>(self: Arc<Self>, pool: Pool<DB>, duration: Duration) {
        let _sending = timeout(duration / 12, self.sending.lock()).await;
        let waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        let (leases, senders): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        if let Ok(results) = calls::renew(&pool, &leases, duration).await {
            for (sender, result) in senders.into_iter().zip(results) {
                let _ended = sender.send(result);
            }
        }
    }
}
