//! Keeps the leases of a handler's external calls. Renewals that wait together share a statement, so any number of
//! calls need one connection.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::store::leases::{self, Lease};
use crate::store::{Connections, Store};

#[derive(Default)]
pub(super) struct Renewals {
    waiting: Mutex<Vec<(Lease, oneshot::Sender<Option<bool>>)>>,
    /// Held while a statement runs.
    sending: tokio::sync::Mutex<()>,
}

impl Renewals {
    /// Renews a lease, and returns once it is lost. If the database is unreachable, the lease remains valid for `duration`
    /// after the last renewal, `since`.
    pub(super) async fn until_lost<DB: Store>(
        self: &Arc<Self>,
        connections: &Connections<DB>,
        lease: Lease,
        duration: Duration,
        since: &mut Instant,
    ) {
        let mut due = *since + duration / 3;
        while since.elapsed() < duration {
            let over = *since + duration;
            sleep_until(over.min(due)).await;
            let requested_at = Instant::now();
            match timeout_at(over, self.request(connections, lease, duration)).await {
                Ok(Ok(Some(true))) => (*since, due) = (requested_at, requested_at + duration / 3),
                Ok(Ok(Some(false))) => return,
                _ => due = requested_at + duration / 10,
            }
        }
    }

    fn request<DB: Store>(
        self: &Arc<Self>,
        connections: &Connections<DB>,
        lease: Lease,
        duration: Duration,
    ) -> oneshot::Receiver<Option<bool>> {
        let (sender, result) = oneshot::channel();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // The statement has its own task, because the call that asked first may end meanwhile.
        if waiting.is_empty() {
            tokio::spawn(Arc::clone(self).send(connections.unlimited(), duration));
        }
        waiting.push((lease, sender));
        result
    }

    async fn send<DB: Store>(self: Arc<Self>, connections: Connections<DB>, duration: Duration) {
        let _sending = self.sending.lock().await;
        let waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        let (leases, senders): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        if let Ok(Ok(results)) = timeout(duration, leases::renew(&connections, &leases, duration)).await {
            for (sender, result) in senders.into_iter().zip(results) {
                let _ended = sender.send(result);
            }
        }
    }
}
