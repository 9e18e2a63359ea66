//! Lets a commit begin and claim the next message in the same round trip.
//!
//! A chain is the transactions that follow each other in this way. It keeps its server connection, even behind a pooler. So
//! only its first claim reads the consumer's id and key definition, the server's start and the isolation level. A change of
//! the definition does not wait for running transactions either, and a chain lasts at most
//! [`MAX_CHAIN`](handstamp_flow::MAX_CHAIN). The guard of each transaction checks the progress row's identity.
//!
//! 1. **A message gets only the claim that it would have made itself.** Any other is rolled back first. Checked by
//!    `a_claim_for_another_record_is_rolled_back`.
//! 2. **A failure of the next claim says nothing about the commit before it.** That message claims again. Checked by
//!    `a_commit_neither_waits_for_the_next_key_nor_fails_with_it`.
//! 3. **No transaction waits for a message that does not come.** Checked by `an_unused_claim_releases_its_key`.

use sqlx::Row as _;
use sqlx::postgres::PgRow;

use super::claim::Claimed;
use super::claim_one::{SingleClaim, key_arguments};
use super::literal::{self, NULL};
use super::settings::LocalSettings;
use crate::db::schema::here;
use crate::transaction::claim::{Claim, ClaimRequest};

/// The transaction that a commit has begun for the next message.
#[derive(Debug)]
pub(super) struct NextTransaction {
    /// The claim of the transaction before it.
    previous: SingleClaim,
    /// The statements that would have begun it.
    begin: String,
    arguments: String,
    /// The result of its claim, unless that failed.
    pub(super) row: Option<PgRow>,
}

impl NextTransaction {
    /// Returns the text to append to a COMMIT. The other arguments are those of the committing transaction.
    pub(super) fn script(
        previous: SingleClaim,
        begin: String,
        settings: LocalSettings,
        request: &ClaimRequest<'_>,
    ) -> (String, Self) {
        let (function, owner, arguments) =
            (here("handstamp.claim_next"), previous.consumer.0, arguments(request));
        let script =
            format!(" AND CHAIN; SELECT {function}('{owner}', {arguments}, {})", settings.arguments());
        (script, Self { previous, begin, arguments, row: None })
    }

    /// Returns its claim, if that has succeeded and is the one that `begin` and `request` ask for.
    pub(super) fn into_claim(
        self,
        begin: Option<&str>,
        request: &ClaimRequest<'_>,
    ) -> sqlx::Result<Option<(SingleClaim, Claimed, Claim)>> {
        let is_wanted = Some(&*self.begin) == begin
            && self.previous.is_like(request)
            && self.arguments == arguments(request);
        let Some(row) = self.row.filter(|_| is_wanted) else { return Ok(None) };
        let Some(result) = row.try_get::<Option<&str>, _>(0)? else { return Ok(None) };
        let malformed = || sqlx::Error::Decode("`claim_next` returned an unexpected result".into());
        let [is_new, xid, lock_timeout] =
            result.split(' ').collect::<Vec<_>>().try_into().map_err(|_| malformed())?;
        Ok(Some(self.previous.result(
            request,
            is_new == "t",
            xid.into(),
            lock_timeout.into(),
            request.job.is_some(),
        )))
    }
}

/// Returns the arguments that identify the message.
fn arguments(request: &ClaimRequest<'_>) -> String {
    let key = key_arguments(request);
    if let Some(place) = request.messages[0].place {
        let tracked = &request.partitions[place.part].partition;
        format!(
            "{key}, {}, '{}', '{}', {NULL}",
            literal::text(&tracked.topic),
            tracked.partition,
            place.offset.0
        )
    } else if let Some(job) = request.job {
        format!("{key}, {NULL}, {NULL}, '{}', '{}'", job.id, job.token)
    } else {
        format!("{key}, {NULL}, {NULL}, {NULL}, {NULL}")
    }
}
