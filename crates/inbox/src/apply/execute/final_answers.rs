//! The executor's check that a new message is no copy of one that was rejected or dropped.

use super::Executor;
use crate::api::handler::OnCollision;
use crate::api::{HandlerSpec, Inbox, Store};
use crate::apply::context::CallPhase;
use crate::apply::format;
use crate::db::ConsumerId;
use crate::dead_letters::final_answers::{self, FinalRow};
use crate::failure::Failure;
use crate::transaction::claim::Claim;
use crate::waiting::digest;
use handstamp_core::message::Message;
use handstamp_flow::FinalAnswer;

impl<DB: Store> Executor<'_, DB> {
    /// Compares the messages whose keys the claim has found among the final answers. A job's submission decides whether it
    /// runs, and a call that was made is recorded.
    pub(super) async fn check_final_answers(
        &mut self,
        consumer: ConsumerId,
        claim: &mut Claim,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let (spec, batch) = (&self.handler.spec, self.context.batch);
        if spec.options.is_request || matches!(self.phase, CallPhase::Made(_)) {
            return Ok(());
        }
        for (index, (decoded, found)) in self.members.iter_mut().zip(&mut claim.found).enumerate() {
            let is_new = found.inserted && !found.parked && batch.submitted_at(index).is_none();
            let Some(key) = decoded.stored.as_ref().filter(|key| is_new && claim.answered.contains(key))
            else {
                continue;
            };
            let own = batch.waiting().and_then(|waiting| waiting.rows.get(index)).map(|row| row.id);
            let (connection, digest) = (inbox.transaction().connection(), digest(decoded.message, Some(key)));
            for letter in final_answers::of_key::<DB>(connection, consumer, key, &digest, own).await? {
                let answer = match is_copy(spec, decoded.message, &digest, &letter).await? {
                    Some(true) if letter.row.closed_at.is_none() => FinalAnswer::Parked,
                    Some(true) | None => FinalAnswer::NeedsOperator,
                    Some(false) => continue,
                };
                (found.answer, decoded.answered_by) = (Some(answer), Some(letter.row.id));
                if answer == FinalAnswer::Parked {
                    break;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a message repeats the one in a row with its event key, or `None` if nothing can tell.
async fn is_copy(
    spec: &HandlerSpec,
    message: &Message,
    digest: &[u8],
    letter: &FinalRow,
) -> Result<Option<bool>, Failure> {
    let is_equal = if letter.row.erased_at.is_some() {
        let Some(stored) = &letter.digest else { return Ok(None) };
        stored == digest
    } else {
        let earlier = format::decode(spec.format, &letter.row.message()).await?;
        !spec.fingerprint(&earlier).collides_with(spec.fingerprint(message))
    };
    // A handler turns the comparison off because its copies differ.
    Ok((is_equal || spec.options.on_collision != OnCollision::Off).then_some(is_equal))
}
