//! Lets a commit begin and claim the next message in the same round trip.
//!
//! A chain is the transactions that follow each other in this way. It keeps its server connection, even behind a pooler. So
//! only its first claim reads the consumer's id, the server's start and the progress row's identity. The guard of each
//! transaction checks that identity too. A chain lasts at most [`MAX_CHAIN`](handstamp_flow::MAX_CHAIN).
//!
//! 1. **A message gets only the claim that it would have made itself.** Any other is rolled back first. Checked by
//!    `a_claim_for_another_record_is_rolled_back`.
//! 2. **A failure of the next claim says nothing about the commit before it.** That message claims again. Checked by
//!    `a_commit_neither_waits_for_the_next_key_nor_fails_with_it`.
//! 3. **No transaction waits for a message that does not come.** Checked by `an_unused_claim_releases_its_key`.

use sqlx::postgres::PgRow;

use super::claim::Claimed;
use super::claim_one::{self, SingleClaim};
use super::settings::LocalSettings;
use crate::transaction::claim::{Claim, ClaimRequest};

/// The transaction that a commit has begun for the next message.
#[derive(Debug)]
pub(super) struct NextTransaction {
    /// The claim of the transaction before it.
    previous: SingleClaim,
    /// The statements that would have begun it.
    begin: String,
    settings: LocalSettings,
    /// The statement of its claim.
    pub(super) call: String,
    /// The result of its claim, unless that failed.
    pub(super) row: Option<PgRow>,
}

impl NextTransaction {
    /// All arguments but `request` are those of the committing transaction.
    pub(super) fn new(
        previous: SingleClaim,
        begin: String,
        settings: LocalSettings,
        request: &ClaimRequest<'_>,
    ) -> Self {
        let call = claim_one::call(request, Some((previous.consumer, settings)));
        Self { previous, begin, settings, call, row: None }
    }

    /// Returns its claim, if that has succeeded and is the one that `begin` and `request` ask for.
    pub(super) fn into_claim(
        self,
        begin: Option<&str>,
        request: &ClaimRequest<'_>,
    ) -> sqlx::Result<Option<(SingleClaim, Claimed, Claim)>> {
        let is_wanted = Some(&*self.begin) == begin
            && self.previous.is_like(request)
            && self.call == claim_one::call(request, Some((self.previous.consumer, self.settings)));
        let Some(row) = self.row.filter(|_| is_wanted) else { return Ok(None) };
        claim_one::read(&row, request, self.previous.started_ms)
    }
}
