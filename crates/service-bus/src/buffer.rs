//! The messages and errors that links have produced and the worker has not received yet.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use handstamp_core::source::{Delivery, SourceError};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::receipt::{MessageLock, ServiceBusReceipt};

type Deliveries = Vec<Delivery<ServiceBusReceipt>>;

#[derive(Default)]
pub(crate) struct Buffer {
    contents: Mutex<Contents>,
    filled: Notify,
}

#[derive(Default)]
struct Contents {
    deliveries: VecDeque<(Instant, Delivery<ServiceBusReceipt>)>,
    errors: VecDeque<SourceError>,
}

impl Buffer {
    pub fn push(&self, delivery: Delivery<ServiceBusReceipt>) {
        self.contents().deliveries.push_back((Instant::now(), delivery));
        self.filled.notify_one();
    }

    pub fn push_error(&self, error: SourceError) {
        self.contents().errors.push_back(error);
        self.filled.notify_one();
    }

    pub async fn take(
        &self,
        room: usize,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<Deliveries, SourceError> {
        let deadline = Instant::now() + wait;
        loop {
            let taken = self.take_ready(room, max_bytes)?;
            if !taken.is_empty() || timeout_at(deadline, self.filled.notified()).await.is_err() {
                return Ok(taken);
            }
        }
    }

    /// Returns the locks of the messages that have waited for at least `age`.
    pub fn locks(&self, age: Duration) -> Vec<Arc<MessageLock>> {
        let contents = self.contents();
        let waiting = contents.deliveries.iter().take_while(|(arrived, _)| arrived.elapsed() >= age);
        waiting.map(|(_, delivery)| Arc::clone(&delivery.receipt.lock)).collect()
    }

    fn take_ready(&self, room: usize, max_bytes: usize) -> Result<Deliveries, SourceError> {
        let mut contents = self.contents();
        if let Some(error) = contents.errors.pop_front() {
            return Err(error);
        }
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while taken.len() < room
            && bytes <= max_bytes
            && let Some((_, delivery)) = contents.deliveries.pop_front()
        {
            // The broker redelivers a message whose lock is lost, possibly to another worker.
            if delivery.receipt.lock.is_held() {
                bytes += delivery.message.size();
                taken.push(delivery);
            }
        }
        Ok(taken)
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
