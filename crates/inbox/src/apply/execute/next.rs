//! Prepares the claim of the next message, which the executor sends with its COMMIT.

use super::Executor;
use crate::api::{Inbox, Store};
use crate::apply::context::BatchContext;
use crate::apply::read::DecodedMessage;
use crate::apply::units::BatchUnits;
use crate::apply::{Batch, NextMessage, holding};
use crate::transaction::claim::{Opening, Reservation};
use handstamp_core::message::Message;

impl<'a, DB: Store> Executor<'a, DB> {
    /// Returns the next message and the batch that it will run in, if this commit may claim it.
    pub(super) fn next_batch(&self) -> Option<(Message, Batch)> {
        let NextMessage { message, origin } = &*self.context.batch.next.upgrade()?;
        let batch = Batch {
            origin: origin.clone(),
            coordination: self.context.batch.coordination,
            ..Batch::direct()
        };
        // `admit_and_execute` may close or move such a row before its claim.
        let needs_statement = batch.waiting().is_some_and(|waiting| {
            self.handler.spec.on_dead.is_some() || waiting.rows.iter().any(|row| row.own_key.is_some())
        });
        (self.handler.chains() && self.opening() == Opening::CombinedClaim && !needs_statement)
            .then(|| (message.clone(), batch))
    }

    /// Reserves the connection for the next message, and reads what its claim needs.
    pub(super) fn reserve<'n>(
        &self,
        message: &'n Message,
        batch: &'n Batch,
        inbox: &mut Inbox<DB>,
    ) -> Option<(BatchContext<'n, DB>, DecodedMessage<'n>)>
    where
        'a: 'n,
    {
        let spec = &self.handler.spec;
        let units =
            Some(BatchUnits::of(spec, batch, &[message])).filter(|units| !units.locks.is_exclusive)?;
        let mut decoded = [DecodedMessage::for_claim(spec, message, batch)?];
        holding::assign_keys(self.handler, &mut decoded, &batch.origin);
        let ([decoded], context) = (decoded, BatchContext { batch, units, ..*self.context });
        let is_reserved = context.request(&[context.claimed(&decoded)]).is_single()
            && inbox.transaction().reserve(Reservation::of(context.consumer, decoded.stored.as_deref()?));
        is_reserved.then_some((context, decoded))
    }
}
