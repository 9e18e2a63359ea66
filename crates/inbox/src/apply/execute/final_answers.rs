//! The executor's check that a new message is no copy of one that was rejected or dropped.

use super::Executor;
use super::spellings::OtherKey;
use crate::api::handler::OnCollision;
use crate::api::{HandlerSpec, Inbox, Store};
use crate::apply::context::CallPhase;
use crate::apply::format;
use crate::apply::read::with_tenant;
use crate::db::ConsumerId;
use crate::dead_letters::final_answers::{self, FinalRow};
use crate::failure::Failure;
use crate::keys;
use crate::transaction::claim::Claim;
use crate::waiting::park::{digest, set_apart};
use handstamp_flow::{FinalAnswer, Fingerprint, Intent};

impl<DB: Store> Executor<'_, DB> {
    /// Compares each new message with the final answers that the claim has found for its key, and with those of its `others`.
    /// A job's submission decides whether it runs, and a call that was made is recorded.
    pub(super) async fn check_final_answers(
        &mut self,
        consumer: ConsumerId,
        claim: &mut Claim,
        others: &[OtherKey],
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let (spec, batch) = (&self.handler.spec, self.context.batch);
        if spec.options.is_request || matches!(self.phase, CallPhase::Made(_)) {
            return Ok(());
        }
        let (connection, mut skipped) = (inbox.transaction().connection(), Vec::new());
        for (index, (decoded, found)) in self.members.iter_mut().zip(&mut claim.found).enumerate() {
            let is_new = found.inserted && !found.parked && batch.submitted_at(index).is_none();
            let Some(own_key) = decoded.stored.as_ref().filter(|_| is_new) else { continue };
            let own = batch.waiting().and_then(|waiting| waiting.rows.get(index)).map(|row| row.id);
            let mut candidates = Vec::from_iter(claim.answered.contains(own_key).then_some((own_key, None)));
            let others = others.iter().filter(|other| other.index == index);
            candidates.extend(others.map(|other| (&other.stored, Some(&other.spelling))));
            for (key, spelling) in candidates {
                let digest = digest(decoded.message, Some(key));
                let digests =
                    [digest, decoded.tenant_name().map_or(digest, |tenant| set_apart(&digest, tenant))];
                for letter in final_answers::of_key::<DB>(connection, consumer, key, &digest, own).await? {
                    let answer =
                        match is_copy(spec, decoded.fingerprint_as(spec, spelling), &digests, &letter).await?
                        {
                            _ if found.answer == Some(FinalAnswer::Parked) => break,
                            Some(true) if letter.row.closed_at.is_none() => FinalAnswer::Parked,
                            Some(true) | None => FinalAnswer::NeedsOperator,
                            Some(false) => continue,
                        };
                    (found.answer, decoded.answered_by) = (Some(answer), Some(letter.row.id));
                }
                // Its own call would have another idempotency key.
                if found.answer.is_none()
                    && spelling.is_some()
                    && final_answers::has_call::<DB>(connection, consumer, key, own).await?
                {
                    found.answer = Some(FinalAnswer::NeedsOperator);
                }
            }
            if found.answer.is_some() {
                skipped.push(own_key.clone());
            } else if decoded.intent == Intent::Apply && skipped.contains(own_key) {
                // The claim has stored the fingerprint of the copy that precedes this correction.
                skipped.retain(|key| key != own_key);
                keys::set_fingerprint::<DB>(
                    connection,
                    consumer,
                    spec.options.by_day,
                    own_key,
                    decoded.fingerprint,
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// Returns whether a message repeats the one in a row with its event key. `None` if nothing can tell.
async fn is_copy(
    spec: &HandlerSpec,
    fingerprint: Fingerprint,
    digests: &[[u8; 32]],
    letter: &FinalRow,
) -> Result<Option<bool>, Failure> {
    let is_equal = if letter.row.erased_at.is_some() {
        let Some(stored) = &letter.digest else { return Ok(None) };
        digests.iter().any(|digest| stored == digest)
    } else {
        let earlier = format::decode(spec.format, &letter.row.message()).await?;
        !with_tenant(spec.fingerprint(&earlier), &spec.tenant(&earlier, false)).collides_with(fingerprint)
    };
    // A handler turns the comparison off because its copies differ.
    Ok((is_equal || spec.options.on_collision != OnCollision::Off).then_some(is_equal))
}
