//! Makes a live message wait behind the waiting messages of its order key, if they will have run soon.
//!
//! Storing a message blocks its order key, which every claim looks up. A later message then waits at the worker until the
//! stored ones have run, whichever process stored them. The last of them unblocks the key.

use std::collections::btree_map::{BTreeMap, Entry};

use super::read::{DecodedMessage, OrderDigest};
use super::{Origin, units};
use crate::api::Store;
use crate::db::{ConsumerId, Timed as _};
use crate::failure::{CancelCause, Failure};
use crate::keys;
use crate::waiting::order_keys::{self, KeyHead, UNIT_KEYS_END, digest};
use handstamp_flow::{ClaimStatus, Intent};

/// Separates these keys from those of message keys.
const UNIT_SEPARATOR: u8 = 1;

/// Gives the messages that are not ordered by key the key of their broker's ordering unit.
pub(super) fn assign_units(batch: &mut [DecodedMessage<'_>], origin: &Origin) {
    let Origin::Queue(queue) = origin else { return };
    for (index, decoded) in batch.iter_mut().enumerate() {
        decoded.unit = units::of_queue(origin, index);
    }
    if !queue.keeps_order {
        return;
    }
    let mut last = None;
    for (decoded, unit) in
        batch.iter_mut().zip(&queue.units).filter(|(decoded, _)| decoded.order_key.is_none())
    {
        let Some(unit) = unit else { continue };
        last.take_if(|(known, _)| *known != unit);
        decoded.unit_key = last.get_or_insert_with(|| (unit, unit_key(&queue.name, unit))).1;
    }
}

/// Returns a key that sorts below [`UNIT_KEYS_END`].
fn unit_key(queue: &str, unit: &[u8]) -> Option<OrderDigest> {
    let mut key = digest(queue, UNIT_SEPARATOR, unit)?;
    key[..UNIT_KEYS_END.len()].fill(0);
    Some(key)
}

/// Returns the first message that must wait for stored ones. Only a message key can make it a `blocked` dead letter.
pub(super) async fn first_waiting<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    origin: &Origin,
    batch: &mut [DecodedMessage<'_>],
    found: &mut [ClaimStatus],
) -> Result<Option<(usize, CancelCause)>, Failure> {
    let mut heads = BTreeMap::new();
    for (index, (decoded, found)) in batch.iter_mut().zip(found).enumerate() {
        if !found.blocked {
            continue;
        }
        let runs = decoded.intent == Intent::Apply && (found.inserted || decoded.stored.is_none());
        let head = match decoded.order_key.map(|key| heads.entry(key)) {
            None => KeyHead::Stored,
            Some(_) if !runs && decoded.intent != Intent::Store => KeyHead::Other,
            Some(Entry::Occupied(known)) => *known.get(),
            Some(Entry::Vacant(unknown)) => {
                let head = order_keys::head::<DB>(connection, consumer, unknown.key()).await?;
                *unknown.insert(head)
            }
        };
        let follows_stored = head == KeyHead::Stored && matches!(origin, Origin::Queue(_));
        // If every new message were parked, a busy key would never be unblocked.
        if runs && (follows_stored || head == KeyHead::CatchingUp) {
            // A message key's head is known to be untried by now. A unit's may be waiting for a retry.
            let has_failed = match decoded.unit_key {
                Some(key) => order_keys::head::<DB>(connection, consumer, &key).await? == KeyHead::Other,
                None => false,
            };
            return Ok(Some((
                index,
                if has_failed { CancelCause::BehindFailed } else { CancelCause::BehindWaiting },
            )));
        }
        found.blocked = !follows_stored;
    }
    // Parking would lock the keys in message order, and could deadlock with a batch that closes their rows.
    if heads.len() > 1 {
        for key in heads.keys() {
            keys::is_blocked::<DB>(connection, consumer, key).timed::<DB>("locking a message key").await?;
        }
    }
    Ok(None)
}
