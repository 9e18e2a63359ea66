//! Adds two traits of real brokers to the in-memory queue: a prefetch, and messages with a history.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use handstamp::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};
use handstamp::testing::{MemoryQueue, MemorySource};

pub const DELIVERY_LIMIT: u32 = 100;
/// A message with this header has spent half of [`DELIVERY_LIMIT`], so the worker rescues it.
pub const ENDANGERED: &str = "endangered";

pub struct QueueSource {
    inner: MemorySource,
    prefetch: AtomicUsize,
    unacknowledged: AtomicUsize,
}

impl QueueSource {
    pub fn new(queue: &MemoryQueue) -> Self {
        Self { inner: queue.source(), prefetch: 0.into(), unacknowledged: 0.into() }
    }
}

#[async_trait]
impl Source for QueueSource {
    type Receipt = <MemorySource as Source>::Receipt;

    fn name(&self) -> String {
        self.inner.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        let terms = self.inner.open(demand).await?;
        self.prefetch.store(if terms.prefetches { demand.prefetch } else { usize::MAX }, SeqCst);
        self.unacknowledged.store(0, SeqCst);
        Ok(terms)
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        let credit = self.prefetch.load(SeqCst).saturating_sub(self.unacknowledged.load(SeqCst));
        let wait = if credit == 0 { Duration::from_millis(20) } else { wait };
        let mut deliveries = self.inner.receive(room.min(credit), wait).await?;
        self.unacknowledged.fetch_add(deliveries.len(), SeqCst);
        for delivery in &mut deliveries {
            if delivery.message.headers().get_all(ENDANGERED).next().is_some() {
                delivery.redelivered = true;
                delivery.deliveries = delivery.deliveries.map(|count| count + DELIVERY_LIMIT / 2);
            }
        }
        Ok(deliveries)
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        let settled = self.inner.settle(receipts, how).await;
        if how == Settle::Ack {
            self.unacknowledged
                .fetch_sub(settled.iter().filter(|it| matches!(it, Settled::Done)).count(), SeqCst);
        }
        settled
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.inner.backlog().await
    }

    async fn set_prefetch(&self, messages: usize) {
        self.prefetch.store(messages, SeqCst);
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
