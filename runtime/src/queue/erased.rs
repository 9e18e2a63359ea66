//! Erases a source's type, so that the driver is compiled once.

use std::any::Any;
use std::time::{Duration, SystemTime};

use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};

pub(crate) type AnyReceipt = Box<dyn Any + Send + Sync>;
pub(crate) type AnySource = Box<dyn Source<Receipt = AnyReceipt>>;

pub(crate) fn erase(source: impl Source) -> AnySource {
    Box::new(Erased(source))
}

struct Erased<S>(S);

#[async_trait]
impl<S: Source> Source for Erased<S> {
    type Receipt = AnyReceipt;

    fn name(&self) -> String {
        self.0.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.0.open(demand).await
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<AnyReceipt>>, SourceError> {
        let deliveries = self.0.receive(room, wait).await?.into_iter();
        Ok(deliveries
            .map(|delivery| delivery.map_receipt(|receipt| Box::new(receipt) as AnyReceipt))
            .collect())
    }

    async fn settle(&self, receipts: &[&AnyReceipt], how: Settle) -> Vec<Settled> {
        let receipts: Vec<_> = receipts.iter().filter_map(|receipt| receipt.downcast_ref()).collect();
        self.0.settle(&receipts, how).await
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        self.0.done_until().await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.0.backlog().await
    }

    async fn set_prefetch(&self, messages: usize) {
        self.0.set_prefetch(messages).await;
    }

    async fn pause(&self) {
        self.0.pause().await;
    }

    async fn close(&self) {
        self.0.close().await;
    }
}
