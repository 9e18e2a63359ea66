//! Gives live messages their order keys, and makes them wait behind the rows that hold those.
//!
//! A dead letter blocks the order key of its message key, which every claim looks up. A later message is then parked
//! behind it. A message that is rescued from a queue blocks the order key of its unit instead. A later message then
//! waits at the worker until the stored ones have run, whichever process stored them.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};

use super::instance::HandlerInstance;
use super::read::DecodedMessage;
use super::{Origin, units};
use crate::api::Store;
use crate::api::handler::Options;
use crate::db::{ConsumerId, Timed as _};
use crate::failure::{CancelCause, Failure};
use crate::keys;
use crate::waiting::order_keys::{self, KeyHead};
use handstamp_flow::{ClaimStatus, HoldRule, Intent, OnFailure, Order, SourceOrder};

/// Sets the unit, the order keys and the hold rule of a broker's messages.
pub(super) fn assign_keys<DB: Store>(
    handler: &HandlerInstance<DB>,
    batch: &mut [DecodedMessage<'_>],
    origin: &Origin,
) {
    let (order, is_stored) = (handler.spec.options.order, handler.spec.options.workers.is_some());
    for (index, decoded) in batch.iter_mut().enumerate() {
        let key = decoded.message.ordering_key();
        let (source, unit, is_kept) = match (origin, decoded.message.position()) {
            (Origin::Log(_), Some(at)) => {
                (&*at.topic, Some(at.partition), key.is_some() || !handler.is_scattered(&at.topic))
            }
            (Origin::Queue(queue), _) => {
                decoded.unit = units::of_queue(origin, index);
                let unit = queue.units.get(index).and_then(Option::as_deref).filter(|_| queue.keeps_order);
                if !is_stored && (order == Order::Partition || key.is_none()) {
                    decoded.unit_key = unit.map(|unit| order_keys::of_unit(&queue.name, unit));
                }
                (&*queue.name, unit.map(|_| decoded.unit), unit.is_some())
            }
            _ => continue,
        };
        decoded.hold = HoldRule::of(order, is_stored, SourceOrder { has_key: key.is_some(), is_kept });
        // Stored messages take their order from this key, even if a dead letter would not hold it.
        if decoded.hold != HoldRule::Never || (is_stored && order != Order::None) {
            // Where the source orders them, messages with an empty key stay behind those that 0.2 stored under it.
            let key = if is_kept { decoded.message.key() } else { key };
            decoded.order_key = order_keys::of_message(source, key, unit);
        }
    }
}

/// Returns the first message that must wait at the worker: for stored ones, or for a dead letter unless the handler parks.
pub(super) async fn first_waiting<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    (origin, options): (&Origin, &Options),
    batch: &mut [DecodedMessage<'_>],
    found: &mut [ClaimStatus],
) -> Result<Option<(usize, CancelCause)>, Failure> {
    let mut heads: BTreeMap<_, Option<(KeyHead, _)>> = BTreeMap::new();
    // The claim stores the fingerprint of the first message with an event key.
    let mut waiting_keys = BTreeSet::new();
    for (index, (decoded, found)) in batch.iter_mut().zip(found).enumerate() {
        if !found.blocked || found.answer.is_some() {
            continue;
        }
        let runs = decoded.intent == Intent::Apply && (found.inserted || decoded.stored.is_none());
        if let Some(unit_key) = decoded.unit_key {
            if let Some((head, _)) =
                order_keys::head::<DB>(connection, consumer, &unit_key).await?.filter(|_| runs)
            {
                let has_failed = head == KeyHead::Other;
                return Ok(Some((
                    index,
                    if has_failed { CancelCause::BehindFailed } else { CancelCause::BehindWaiting },
                )));
            }
            // It must follow the stored messages of its unit, and learns of a dead letter when its turn comes.
            if decoded.intent == Intent::Store {
                found.blocked = false;
                continue;
            }
        }
        let head = match decoded.order_key.map(|key| heads.entry(key)) {
            None => None,
            Some(Entry::Occupied(known)) => known.into_mut().as_ref(),
            Some(Entry::Vacant(unknown)) => {
                let head = order_keys::head::<DB>(connection, consumer, unknown.key()).await?;
                unknown.insert(head).as_ref()
            }
        };
        if let Some((_, Some((id, event_key)))) = head
            && decoded.intent == Intent::Apply
            && decoded.stored.as_ref() == Some(event_key)
            && options.lease.is_none()
            && !waiting_keys.contains(event_key)
            && order_keys::has_payload::<DB>(
                connection,
                *id,
                decoded.message.payload(),
                decoded.tenant_name(),
            )
            .await?
        {
            // A resend takes its event's place in the order. One with a call waits, because only one row may record its doubt.
            (decoded.resends, found.blocked) = (Some(*id), false);
            continue;
        }
        waiting_keys.extend(decoded.stored.clone());
        let head = head.map(|(head, _)| *head);
        let follows_stored = head == Some(KeyHead::Stored) && matches!(origin, Origin::Queue(_));
        // If every new message were parked, a busy key would never be unblocked.
        if runs && (follows_stored || head == Some(KeyHead::CatchingUp)) {
            return Ok(Some((index, CancelCause::BehindWaiting)));
        }
        if runs && head.is_some() && options.failures.on_failure != OnFailure::Park {
            return Ok(Some((index, CancelCause::BehindFailed)));
        }
        found.blocked = head.is_some() && !(follows_stored && decoded.intent == Intent::Store);
    }
    // Parking would lock the keys in message order, and could deadlock with a batch that closes their rows.
    if heads.len() > 1 {
        for key in heads.keys() {
            keys::is_blocked::<DB>(connection, consumer, key).timed::<DB>("locking a message key").await?;
        }
    }
    Ok(None)
}
