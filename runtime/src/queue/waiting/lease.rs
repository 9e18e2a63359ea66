//! A worker's right to run a waiting message.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::batch::WaitingMessage;
use crate::context::lock;
use handstamp_flow::waiting::Dispatcher;

/// How many messages that wait for a lock or a schema may stay in the scheduler, which reports them: a tenth of its buffer.
pub(super) const MAX_STALLED: usize = 100;

/// A feed's dispatcher, and the signal that its next lease may have moved.
pub(super) struct SharedDispatcher {
    /// Dropping a [`Lease`] locks it.
    pub(super) dispatcher: Mutex<Dispatcher>,
    pub(super) changed: Notify,
    /// See [`MAX_STALLED`].
    pub(super) stalled: Arc<Semaphore>,
}

/// A leased row, or a successor that was read with it and inherits its lease.
pub(crate) struct Lease {
    pub(super) waiting: WaitingMessage,
    /// The shortest delay after its last failure.
    pub(super) retry_after: Mutex<Option<Duration>>,
    /// When the lease expires. It stays expired, because another worker may then have taken and parked the row.
    until: Mutex<Instant>,
    /// Its place among the rows that were read together, and how many of those may still run.
    position: usize,
    runnable: Arc<AtomicUsize>,
    /// Set once it waits in the scheduler, and so no longer counts as a leased retry.
    stalled: OnceLock<OwnedSemaphorePermit>,
    shared: Arc<SharedDispatcher>,
}

impl Lease {
    /// Creates the leases of a row and its successors.
    pub(super) fn chain(
        mut messages: Vec<WaitingMessage>,
        until: Instant,
        shared: &Arc<SharedDispatcher>,
    ) -> Vec<Self> {
        let runnable = Arc::new(AtomicUsize::new(messages.len()));
        let mut successor = None;
        for waiting in messages.iter_mut().rev() {
            waiting.batch_row.successor = successor.replace(waiting.row.id);
            let mut dispatcher = lock(&shared.dispatcher);
            dispatcher.acquired(waiting.row.was_tried());
            dispatcher.tenant_acquired(waiting.row.as_leased());
        }
        let lease = |(position, waiting)| Self {
            stalled: OnceLock::new(),
            waiting,
            retry_after: Mutex::default(),
            until: Mutex::new(until),
            position,
            runnable: Arc::clone(&runnable),
            shared: Arc::clone(shared),
        };
        messages.into_iter().enumerate().map(lease).collect()
    }

    pub(super) fn is_valid(&self) -> bool {
        self.position < self.runnable.load(Ordering::Relaxed) && Instant::now() < *lock(&self.until)
    }

    /// Returns whether it was still valid.
    pub(super) fn extend(&self, until: Instant) -> bool {
        let is_valid = self.is_valid();
        if is_valid {
            *lock(&self.until) = until;
        }
        is_valid
    }

    /// Keeps its successors from running, because its row stays open.
    pub(super) fn end_chain(&self) {
        self.runnable.fetch_min(self.position + 1, Ordering::Relaxed);
    }

    /// Gives its place to another retry, because it stays with the scheduler for an unknown time.
    /// Returns `false` if too many do.
    pub(super) fn step_aside(&self) -> bool {
        if let Ok(permit) = Arc::clone(&self.shared.stalled).try_acquire_owned()
            && self.stalled.set(permit).is_ok()
        {
            let mut dispatcher = lock(&self.shared.dispatcher);
            dispatcher.released(self.waiting.row.was_tried());
            dispatcher.acquired(false);
            self.shared.changed.notify_one();
        }
        self.stalled.get().is_some()
    }

    pub(super) fn is_first(&self) -> bool {
        self.position == 0
    }

    /// Returns whether the next row of its key is still to be leased.
    pub(super) fn is_last(&self) -> bool {
        self.position + 1 == self.runnable.load(Ordering::Relaxed)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut dispatcher = lock(&self.shared.dispatcher);
        dispatcher.released(self.waiting.row.was_tried() && self.stalled.get().is_none());
        dispatcher.tenant_released(self.waiting.row.as_leased());
        self.shared.changed.notify_one();
    }
}
