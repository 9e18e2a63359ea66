//! Wraps the source under test, to observe it and to inject faults.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use crate::queue::{AnyReceipt, AnySource};
use handstamp_core::message::Message;
use handstamp_core::source::{
    Backlog, Delivery, Demand, Settle, Settled, Source, SourceError, Terms, async_trait,
};

/// How often the suite checks a condition.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// One worker's faults and observations.
#[derive(Default)]
pub(super) struct Controls(Mutex<Record>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// Acknowledgements never reach the broker.
    SwallowAcks,
    /// The first acknowledgement of each event whose id ends in an odd digit fails.
    FailOddAcks,
    /// Received messages do not reach the worker until the fault ends.
    Freeze,
    /// The connection breaks once, after messages were received.
    Disconnect,
}

#[derive(Default)]
pub(super) struct Record {
    pub(super) fault: Fault,
    /// Whether the handlers have stopped misbehaving.
    pub(super) is_fixed: bool,
    /// The number of calls for events that hang.
    pub(super) hangs: usize,
    pub(super) opens: usize,
    pub(super) receives: usize,
    pub(super) received: Vec<Message>,
    /// The events of each request to acknowledge.
    pub(super) acks: Vec<Vec<String>>,
    pub(super) max_in_flight: usize,
}

impl Record {
    pub(super) fn acked(&self) -> usize {
        self.acks.iter().map(Vec::len).sum()
    }
}

impl Controls {
    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn event_id(message: &Message) -> String {
    let headers = message.headers();
    let id = (&headers).into_iter().find(|(name, _)| *name == b"event_id").and_then(|(_, id)| id);
    String::from_utf8_lossy(id.unwrap_or_default()).into_owned()
}

pub(super) struct Tap(pub(super) AnySource, pub(super) Arc<Controls>);

#[async_trait]
impl Source for Tap {
    type Receipt = (String, AnyReceipt);

    fn name(&self) -> String {
        self.0.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.0.open(demand).await.inspect(|_| self.1.lock().opens += 1)
    }

    async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<Self::Receipt>>, SourceError> {
        self.1.lock().receives += 1;
        let deliveries = self.0.receive(room, wait).await?;
        assert!(
            deliveries.len() <= room,
            "conformance rule broken: `receive` returns at most `room` messages"
        );
        {
            let mut record = self.1.lock();
            record.received.extend(deliveries.iter().map(|delivery| delivery.message.clone()));
            record.max_in_flight =
                record.max_in_flight.max(record.received.len().saturating_sub(record.acked()));
            if record.fault == Fault::Disconnect && !deliveries.is_empty() {
                record.fault = Fault::None;
                return Err(SourceError::unavailable("an injected disconnect"));
            }
        }
        while !deliveries.is_empty() && self.1.lock().fault == Fault::Freeze {
            tokio::time::sleep(TICK).await;
        }
        let label = |mut delivery: Delivery<AnyReceipt>| {
            let event = event_id(&delivery.message);
            if event.starts_with("malformed") {
                delivery.malformed = Some("an injected broken envelope".into());
            }
            delivery.map_receipt(|receipt| (event, receipt))
        };
        Ok(deliveries.into_iter().map(label).collect())
    }

    async fn settle(&self, receipts: &[&Self::Receipt], how: Settle) -> Vec<Settled> {
        let mut failing = Vec::new();
        if how == Settle::Ack {
            let mut record = self.1.lock();
            let events: Vec<_> = receipts.iter().map(|(event, _)| event.clone()).collect();
            if record.fault == Fault::FailOddAcks {
                failing.clone_from(&events);
                failing.retain(|event| {
                    event.ends_with(['1', '3', '5', '7', '9']) && !record.acks.concat().contains(event)
                });
            }
            record.acks.push(events);
            if record.fault == Fault::SwallowAcks {
                return receipts.iter().map(|_| Settled::Done).collect();
            }
        }
        let passing: Vec<_> = receipts
            .iter()
            .filter(|(event, _)| !failing.contains(event))
            .map(|(_, receipt)| receipt)
            .collect();
        let mut results = self.0.settle(&passing, how).await.into_iter();
        assert_eq!(
            results.len(),
            passing.len(),
            "conformance rule broken: `settle` returns one result per receipt"
        );
        let failed = || Some(Settled::Failed(SourceError::unavailable("an injected failure")));
        receipts
            .iter()
            .filter_map(|(event, _)| if failing.contains(event) { failed() } else { results.next() })
            .collect()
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
