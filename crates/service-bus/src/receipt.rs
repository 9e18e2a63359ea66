//! Receipts, and the part of a link that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fe2o3_amqp::link::ReceiverDisposer;
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::types::primitives::Uuid;
use handstamp_core::source::Settled;
use tokio::sync::watch;

use crate::credit::{CreditLedger, LinkId};

/// Settles a link's deliveries while its task waits for messages.
#[derive(Debug)]
pub(crate) struct LinkHandle {
    pub id: LinkId,
    pub name: String,
    pub session_id: Option<String>,
    /// When the connection was opened, in milliseconds since 1970.
    pub connected_at: i64,
    pub disposer: ReceiverDisposer,
    pub ledger: watch::Sender<CreditLedger>,
    /// The deliveries to release when the link closes, by delivery id.
    pub unsettled: Mutex<BTreeMap<u32, DeliveryInfo>>,
}

impl LinkHandle {
    pub fn is_open(&self) -> bool {
        self.ledger.borrow().is_open(self.id)
    }

    pub fn unsettled(&self) -> MutexGuard<'_, BTreeMap<u32, DeliveryInfo>> {
        self.unsettled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A delivery with the link on which it arrived. It counts towards the prefetch until it is acknowledged or dropped.
#[derive(Debug)]
pub struct ServiceBusReceipt {
    pub(crate) link: Arc<LinkHandle>,
    info: DeliveryInfo,
    is_counted: AtomicBool,
}

impl ServiceBusReceipt {
    pub(crate) fn new(link: &Arc<LinkHandle>, info: DeliveryInfo) -> Self {
        link.unsettled().insert(info.delivery_id(), info.clone());
        link.ledger.send_if_modified(|ledger| {
            ledger.record_arrival(link.id);
            // An arrival frees no credit, so no other link needs to wake.
            false
        });
        Self { link: Arc::clone(link), info, is_counted: AtomicBool::new(true) }
    }

    /// Returns the lock token. The delivery tag holds it in .NET's byte order, whose first three fields are reversed.
    pub(crate) fn lock_token(&self) -> Uuid {
        let tag: &[u8] = self.info.delivery_tag();
        let mut token = <[u8; 16]>::try_from(tag).unwrap_or_default();
        for field in [0..4, 4..6, 6..8] {
            token[field].reverse();
        }
        token.into()
    }

    /// Completes the message. The client does not report the broker's answer; a refusal only causes a duplicate.
    pub(crate) async fn acknowledge(&self) -> Settled {
        let is_sent = self.link.is_open() && self.link.disposer.accept(self.info.clone()).await.is_ok();
        self.forget_lock();
        self.free_credit();
        // Sending fails only when the link has ended, so a retry cannot succeed.
        if is_sent { Settled::Done } else { Settled::Expired }
    }

    /// Excludes the message from those that the link releases when it closes.
    pub(crate) fn forget_lock(&self) {
        self.link.unsettled().remove(&self.info.delivery_id());
    }

    /// Keeps the message's credit spent, so that the broker sends no other just before the link closes and releases it.
    pub(crate) fn release(&self) -> Settled {
        self.is_counted.store(false, Ordering::Relaxed);
        Settled::Done
    }

    fn free_credit(&self) {
        if self.is_counted.swap(false, Ordering::Relaxed) {
            self.link.ledger.send_modify(|ledger| ledger.record_settlement(self.link.id));
        }
    }
}

impl Drop for ServiceBusReceipt {
    fn drop(&mut self) {
        self.free_credit();
    }
}
