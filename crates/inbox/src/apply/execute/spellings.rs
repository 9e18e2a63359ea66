//! The executor's check that a new `CloudEvent` was not applied under another spelling of its key.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::Executor;
use crate::api::{HandlerSpec, Inbox, Store};
use crate::apply::read::DecodedMessage;
use crate::db::{ConsumerId, Timed as _};
use crate::dead_letters::final_answers;
use crate::failure::Failure;
use crate::keys;
use crate::transaction::claim::{Claim, ClaimItem};
use handstamp_core::key::Spelling;
use handstamp_flow::ClaimStatus;

const STEP: &str = "looking for other spellings of a key";

/// The key that a batch's message would have in another spelling.
pub(super) struct OtherKey {
    pub(super) index: usize,
    pub(super) spelling: Spelling,
    pub(super) stored: Vec<u8>,
}

fn spellings(spec: &HandlerSpec, decoded: &DecodedMessage<'_>) -> Vec<Spelling> {
    let key = decoded.key.as_ref().filter(|_| decoded.stored.is_some());
    key.map_or_default(|key| spec.key.spellings(key))
}

/// Gives the copies of an event in one batch the spelling of the first, so that they share one claim.
pub(super) fn unify(spec: &HandlerSpec, members: &mut [DecodedMessage<'_>]) {
    let mut first = HashMap::new();
    for decoded in members {
        let all = spellings(spec, decoded);
        let Some(plain) = all.first().map(|plain| plain.key.clone()) else { continue };
        match first.entry(plain) {
            Entry::Vacant(entry) => drop(entry.insert(decoded.key.clone())),
            Entry::Occupied(entry) => {
                let Some(spelling) = all.iter().find(|it| Some(&it.key) == entry.get().as_ref()) else {
                    continue;
                };
                decoded.fingerprint =
                    decoded.fingerprint.map(|_| decoded.fingerprint_as(spec, Some(spelling)));
                (decoded.stored, decoded.key) = (Some(spelling.key.stored()), Some(spelling.key.clone()));
            }
        }
    }
}

impl<DB: Store> Executor<'_, DB> {
    /// Releases each new key whose event the inbox has under another spelling. That message is a duplicate or a collision.
    /// Returns the other keys, unless the database knows none of them.
    pub(super) async fn check_spellings(
        &mut self,
        consumer: ConsumerId,
        claim: &mut Claim,
        inbox: &mut Inbox<DB>,
    ) -> Result<Vec<OtherKey>, Failure> {
        let (spec, mut others, mut awaited) = (&self.handler.spec, Vec::new(), Vec::new());
        for (index, decoded) in
            self.members.iter().enumerate().filter(|(index, _)| claim.found[*index].inserted)
        {
            for (place, spelling) in spellings(spec, decoded).into_iter().enumerate() {
                if Some(&spelling.key) != decoded.key.as_ref() {
                    let stored = spelling.key.stored();
                    // Two spellings meet at the plain one. A snapshot would hide the other even after the wait.
                    awaited.extend((place == 0 || claim.uses_snapshot).then(|| stored.clone()));
                    others.push(OtherKey { index, spelling, stored });
                }
            }
        }
        let connection = inbox.transaction().connection();
        if !awaited.is_empty() && DB::WRITERS > 1 {
            let inserted = keys::await_claims::<DB>(connection, consumer, &awaited).await?;
            let inserted: Vec<_> = inserted.iter().map(Vec::as_slice).collect();
            DB::unclaim(connection, consumer, false, &inserted).timed::<DB>(STEP).await?;
        }
        let keys: Vec<_> = others.iter().map(|other| &other.stored[..]).collect();
        if keys.is_empty() || !final_answers::is_any_known::<DB>(connection, consumer, &keys).await? {
            return Ok(Vec::new());
        }
        let items = others.iter().map(|OtherKey { index, stored, .. }| ClaimItem {
            key: Some(stored),
            ..self.context.claimed(&self.members[*index])
        });
        let (items, mut statuses): (Vec<_>, _) =
            (items.collect(), vec![ClaimStatus::default(); others.len()]);
        let request = self.context.request(&items);
        let ages = DB::recall(connection, consumer, &request, &mut statuses).timed::<DB>(STEP).await?;
        let mut released = Vec::new();
        for ((OtherKey { index, spelling, .. }, status), age) in others.iter().zip(statuses).zip(ages) {
            if age.is_some() {
                let (decoded, found) = (&self.members[*index], &mut claim.found[*index]);
                let respelled = decoded.fingerprint_as(spec, Some(spelling));
                found.fingerprint = status.fingerprint.filter(|applied| applied.collides_with(respelled));
                (found.inserted, claim.ages[*index]) = (false, age);
                released.extend(decoded.stored.as_deref());
            }
        }
        if !released.is_empty() {
            inbox.release_claims(consumer, false, &released).await?;
        }
        Ok(others)
    }
}
