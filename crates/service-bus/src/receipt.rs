//! Receipts, their locks, and the part of a link that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fe2o3_amqp::link::ReceiverDisposer;
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::types::primitives::Uuid;
use handstamp_core::source::Settled;
use tokio::sync::watch;

use crate::credit::{CreditLedger, LinkId};
use crate::delivery::Partition;
use crate::frames::{LinkEvents, PendingOutcome};

/// Settles a link's deliveries while its task waits for messages.
#[derive(Debug)]
pub(crate) struct LinkHandle {
    pub id: LinkId,
    pub name: String,
    pub session_id: Option<String>,
    /// When the connection was opened, in milliseconds since 1970.
    pub connected_at: i64,
    pub disposer: ReceiverDisposer,
    pub events: Arc<LinkEvents>,
    pub ledger: watch::Sender<CreditLedger>,
    /// The deliveries to release when the link closes, by delivery id.
    pub unsettled: Mutex<BTreeMap<u32, DeliveryInfo>>,
}

impl LinkHandle {
    pub fn unsettled(&self) -> MutexGuard<'_, BTreeMap<u32, DeliveryInfo>> {
        self.unsettled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The broker's lock on one delivery.
#[derive(Debug)]
pub(crate) struct MessageLock {
    pub link: Arc<LinkHandle>,
    pub partition: Partition,
    info: DeliveryInfo,
    has_ended: AtomicBool,
}

impl MessageLock {
    /// The delivery tag holds the token in .NET's byte order, whose first three fields are reversed.
    pub fn token(&self) -> Uuid {
        let tag: &[u8] = self.info.delivery_tag();
        let mut token = <[u8; 16]>::try_from(tag).unwrap_or_default();
        for field in [0..4, 4..6, 6..8] {
            token[field].reverse();
        }
        token.into()
    }

    pub fn is_held(&self) -> bool {
        !self.has_ended.load(Ordering::Relaxed) && self.link.ledger.borrow().is_open(self.link.id)
    }

    /// Records that the message is completed, or the lock lost.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.link.unsettled().remove(&self.info.delivery_id());
    }
}

/// A delivery with the link on which it arrived. It counts towards the prefetch until it is acknowledged or dropped.
#[derive(Debug)]
pub struct ServiceBusReceipt {
    pub(crate) lock: Arc<MessageLock>,
    bytes: usize,
    is_counted: AtomicBool,
}

impl ServiceBusReceipt {
    pub(crate) fn new(
        link: &Arc<LinkHandle>,
        info: DeliveryInfo,
        partition: Partition,
        bytes: usize,
    ) -> Self {
        link.unsettled().insert(info.delivery_id(), info.clone());
        link.ledger.send_if_modified(|ledger| {
            ledger.record_arrival(link.id, bytes);
            // A link without credit waits for a settlement, so none needs to wake.
            false
        });
        let lock = MessageLock { link: Arc::clone(link), partition, info, has_ended: AtomicBool::new(false) };
        Self { lock: Arc::new(lock), bytes, is_counted: AtomicBool::new(true) }
    }

    /// Asks to complete the message on its link. Returns `None` if that is impossible: a link allows one attempt.
    pub(crate) async fn accept(&self) -> Option<PendingOutcome> {
        let MessageLock { link, info, .. } = &*self.lock;
        if !self.lock.is_held() || link.unsettled().remove(&info.delivery_id()).is_none() {
            return None;
        }
        let outcome = link.events.expect_outcome(info.delivery_id());
        link.disposer.accept(info.clone()).await.ok().map(|()| outcome)
    }

    /// Keeps the message's credit spent, so that the broker sends no other just before the link closes and releases it.
    pub(crate) fn release(&self) -> Settled {
        self.is_counted.store(false, Ordering::Relaxed);
        Settled::Done
    }

    pub(crate) fn free_credit(&self) {
        if self.is_counted.swap(false, Ordering::Relaxed) {
            let link = &self.lock.link;
            link.ledger.send_modify(|ledger| ledger.record_settlement(link.id, self.bytes));
        }
    }
}

impl Drop for ServiceBusReceipt {
    fn drop(&mut self) {
        self.free_credit();
    }
}
