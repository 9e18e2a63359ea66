//! An in-memory queue that keeps one order for all of its messages, as RabbitMQ does.

use std::time::Duration;

use handstamp::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};
use handstamp::testing::MemorySource;

pub struct OneUnit {
    pub inner: MemorySource,
    /// How many deliveries each message has already spent.
    pub spent: u32,
}

#[async_trait]
impl Source for OneUnit {
    type Receipt = <MemorySource as Source>::Receipt;

    fn name(&self) -> String {
        self.inner.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.inner.open(demand).await
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        let mut deliveries = self.inner.receive(room, wait).await?;
        for delivery in &mut deliveries {
            delivery.order = Some("queue".into());
            delivery.deliveries = delivery.deliveries.map(|count| count + self.spent);
        }
        Ok(deliveries)
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        self.inner.settle(receipts, how).await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.inner.backlog().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
