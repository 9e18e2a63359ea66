//! Keeps a queue's order after some of its messages were stored in the database.
//!
//! Storing a message blocks its order key, which every claim looks up. A later message then waits at the worker until the
//! stored ones have run, whichever process stored them. The last of them unblocks the key.

use std::collections::BTreeSet;

use super::Origin;
use super::read::{DecodedMessage, OrderDigest, digest};
use crate::failure::{Failure, FailureKind};
use crate::store::consumers::ConsumerId;
use crate::store::replays::UNIT_KEYS_END;
use crate::store::{Store, order_keys};
use handstamp_flow::{ClaimStatus, Intent};

/// Separates these keys from those of message keys.
const UNIT_SEPARATOR: u8 = 1;

/// Gives the messages that are not ordered by key the key of their broker's ordering unit.
pub(super) fn assign_units(batch: &mut [DecodedMessage<'_>], origin: &Origin) {
    let Origin::Queue(queue) = origin else { return };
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
    batch: &mut [DecodedMessage<'_>],
    found: &mut [ClaimStatus],
) -> Result<Option<usize>, Failure> {
    let mut checked = BTreeSet::new();
    for (index, (decoded, found)) in batch.iter_mut().zip(found).enumerate() {
        if !found.blocked {
            continue;
        }
        let runs = decoded.intent == Intent::Apply && (found.inserted || decoded.stored.is_none());
        let is_stored = decoded.intent == Intent::Store;
        let follows_stored = match decoded.order_key {
            None => true,
            Some(key) if (runs || is_stored) && !checked.contains(&key) => {
                let is_running = order_keys::starts_with_untried::<DB>(connection, consumer, &key).await?;
                checked.extend((!is_running).then_some(key));
                is_running
            }
            Some(_) => false,
        };
        if follows_stored && runs {
            return Ok(Some(index));
        }
        found.blocked = !follows_stored;
    }
    Ok(None)
}

pub(super) fn waiting() -> Failure {
    let text = "waiting for earlier messages that were moved to the database; `handstamp stats` counts them as stored";
    Failure::new(FailureKind::Cancelled, text)
}
