//! Checks and closes the rows of a batch whose messages come from the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::cause::{IS_UNREAD, ParkCause};
use super::rate_gate::Place;
use super::read::DecodedMessage;
use super::units::unit_of;
use crate::api::{HandlerSpec, Store};
use crate::db::{ConsumerId, Timed as _};
use crate::failure::{Failure, Reason};
use crate::transaction::Connections;
use crate::transaction::claim::{Claim, LeasedJob};
use crate::transaction::guard::Closing;
use crate::waiting::may_run::LeaseToken;
use crate::waiting::order_keys::{self, OrderDigest};
use crate::waiting::{
    APPLIED_ELSEWHERE, DIRECT_SOURCE, DUPLICATE, NO_UNIT, REPLAYED, STALE, STOPPED, WaitingRow, may_run,
    superseded, transitions,
};
use handstamp_flow::waiting::Route;
use handstamp_flow::{Disposition, Order};

/// The rows that a batch's messages were read from.
#[derive(Clone, Debug)]
pub struct WaitingOrigin {
    pub rows: Vec<BatchRow>,
    pub tenure: Tenure,
}

/// What entitles a batch to its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenure {
    /// The worker has leased them for this long.
    Leased(Duration),
    /// The caller runs them whatever their state.
    Unchecked,
}

/// What a transaction needs to know about a waiting message.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct BatchRow {
    pub id: i64,
    pub source: Arc<str>,
    /// See [`WaitingRow::unit`]. A stored message keeps its key's order even if its broker has no units, so that key is its unit.
    pub unit: Option<i32>,
    /// Whether the database knows that unit. The rows without one would all share a backoff.
    pub has_stored_unit: bool,
    /// `None` if it is ordered with no other message.
    pub route: Option<Route>,
    /// The row that this worker runs after it.
    pub successor: Option<i64>,
    /// Set if its handler has a rate limit.
    pub place: Option<Arc<Place>>,
    token: LeaseToken,
    /// See [`WaitingRow::revision`].
    pub(super) revision: Option<i32>,
    /// Its own order key, while it is stored under that of its unit.
    pub(super) own_key: Option<OrderDigest>,
    /// Whether it may take an order key while it runs.
    may_take_key: bool,
    pub(super) has_failed: bool,
    pub(super) is_unknown: bool,
    /// Whether it was parked before its lateness was checked, and can run without an operator.
    pub(super) may_be_late: bool,
    /// Whether it is a failure job that only an operator may run, and none has been asked yet.
    pub(super) follows_doubt: bool,
    /// The row whose key it releases, if it is a failure job.
    failed_row: Option<i64>,
    /// When it was submitted or last parked, in Unix seconds, if it is a job.
    pub(super) submitted_at: Option<i64>,
    /// Set if an operator has replaced its payload.
    pub(super) original: Option<Box<OriginalIdentity>>,
}

/// What was read from a corrected message when it was parked. Its copies and its sequence rely on that.
#[derive(Clone, Debug)]
pub(super) struct OriginalIdentity {
    key: Option<Vec<u8>>,
    sequence: Option<(Vec<u8>, i64)>,
}

impl OriginalIdentity {
    /// Parks the corrected message if it has another event key or version.
    pub(super) fn check(&self, decoded: &mut DecodedMessage<'_>) {
        let sequence = decoded.version.as_ref().map(|version| (&*version.entity, version.number));
        let changed = if self.key.as_ref().zip(decoded.stored.as_ref()).is_some_and(|(old, new)| old != new) {
            "event key"
        } else if self.sequence.as_ref().zip(sequence).is_some_and(|(old, new)| (&*old.0, old.1) != new) {
            "version"
        } else {
            return;
        };
        let error =
            format!("the correction changes the message's {changed}; correct it again with the original one");
        // With the new key, it could close as a duplicate of another event.
        (decoded.key, decoded.stored, decoded.fingerprint, decoded.version) = (None, None, None, None);
        decoded.refuse(ParkCause { reason: Reason::Decode, error, attempts: 1 });
    }
}

impl BatchRow {
    /// Records that it no longer waits for a permit.
    pub fn leave_place(&self) {
        if let Some(place) = &self.place {
            place.leave();
        }
    }

    pub fn of(spec: &HandlerSpec, row: &WaitingRow) -> Self {
        let is_stored = spec.options.workers.is_some();
        let by_key = spec.options.order.is_by_key(is_stored);
        let source = row.source_name();
        let is_rescued = row.order_key.as_deref().is_some_and(order_keys::is_of_unit);
        // One that took its key late can have a lower id than the row that is running.
        let blocks_key = row.order_key.is_some() && !is_rescued && row.overtaken == 0;
        let has_stored_unit = row.unit != Some(NO_UNIT);
        let unit = row.ordering_key().filter(|_| is_stored && !has_stored_unit).map(unit_of).or(row.unit);
        let is_unordered = spec.options.order == Order::None
            || row.source.as_deref() == Some(DIRECT_SOURCE)
            || unit == Some(NO_UNIT)
            || (is_stored && row.ordering_key().is_none() && row.order_key.is_none());
        Self {
            id: row.id,
            source: source.into(),
            unit,
            has_stored_unit,
            route: (!is_unordered).then_some(if by_key && blocks_key {
                Route::WaitingWithItsKey
            } else {
                Route::Waiting
            }),
            successor: None,
            place: None,
            token: LeaseToken::of(row),
            revision: row.revision(),
            own_key: (is_rescued && !is_unordered)
                .then(|| order_keys::of_message(source, row.message_key.as_deref(), row.unit))
                .flatten(),
            may_take_key: row.order_key.is_none() && row.ordering_key().is_some() && row.has_failed(),
            has_failed: row.has_failed(),
            is_unknown: row.has_reason(Reason::Unknown),
            may_be_late: (row.awaits_deploy || row.error.ends_with(IS_UNREAD)) && !row.began_as_job(),
            follows_doubt: transitions::follows_doubt(row) && !row.has_reason(Reason::Unknown),
            failed_row: transitions::failed_row(row),
            submitted_at: row.began_as_job().then_some(row.parked_at),
            // A job's row has its id in place of the handler's key, and the id is no part of the payload.
            original: row.is_corrected().then(|| {
                let key = row.event_key.as_deref().filter(|_| !row.began_as_job()).map(<[u8]>::to_vec);
                Box::new(OriginalIdentity { key, sequence: row.sequence.clone() })
            }),
        }
    }
}

impl WaitingOrigin {
    pub(super) fn unchecked(id: i64) -> Self {
        let row = BatchRow {
            id,
            source: "".into(),
            unit: None,
            has_stored_unit: false,
            route: None,
            successor: None,
            place: None,
            token: LeaseToken::default(),
            revision: None,
            own_key: None,
            may_take_key: true,
            has_failed: false,
            is_unknown: false,
            may_be_late: false,
            follows_doubt: false,
            failed_row: None,
            submitted_at: None,
            original: None,
        };
        Self { rows: vec![row], tenure: Tenure::Unchecked }
    }

    pub(super) fn ids(&self) -> Vec<i64> {
        self.rows.iter().map(|row| row.id).collect()
    }

    /// Returns its only row if that is a leased job, which the claim can then check.
    pub(super) fn only_job(&self) -> Option<LeasedJob> {
        match (&self.rows[..], self.tenure) {
            ([row @ BatchRow { submitted_at: Some(_), .. }], Tenure::Leased(_)) => {
                Some(row.token.of_job(row.id))
            }
            _ => None,
        }
    }

    /// Fails with `Superseded` if an operator or another worker has changed one of the rows since it was read, or
    /// has made their unit back off.
    pub(super) async fn check<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        consumer: ConsumerId,
        claim: &Claim,
    ) -> Result<(), Failure> {
        let tokens: Vec<_> = self.rows.iter().map(|row| row.token).collect();
        if self.tenure == Tenure::Unchecked {
            return Ok(());
        }
        let first = &self.rows[0];
        let may_back_off = first.has_failed && first.route == Some(Route::Waiting);
        let may_run = (claim.has_checked_job
            || may_run::are_unchanged::<DB>(connection, &self.ids(), &tokens).await?)
            && !(may_back_off && may_run::backs_off::<DB>(connection, consumer, first.id).await?);
        may_run.ok_or_else(superseded)
    }

    /// Fails with `Superseded` after moving rescued messages behind the dead letters that hold their keys.
    pub(super) async fn follow_dead_letters<DB: Store>(
        &self,
        connections: &Connections<DB>,
    ) -> Result<(), Failure> {
        let rescued: Vec<_> = self.rows.iter().filter_map(|row| Some((row.id, row.own_key?))).collect();
        if !rescued.is_empty() && Box::pin(transitions::follow_dead_letters(connections, &rescued)).await? {
            return Err(superseded());
        }
        Ok(())
    }

    /// Returns how to close the rows that have a disposition.
    pub(super) fn closing(&self, dispositions: impl Iterator<Item = Disposition>) -> Closing {
        let outcome = |disposition| match disposition {
            Disposition::Applied => REPLAYED,
            Disposition::Stale => STALE,
            Disposition::AlreadyParked => DUPLICATE,
            _ => APPLIED_ELSEWHERE,
        };
        let (ids, outcomes): (Vec<_>, Vec<_>) = self.ids().into_iter().zip(dispositions.map(outcome)).unzip();
        let mut kept = BTreeSet::new();
        for row in &self.rows[..ids.len()] {
            kept.remove(&row.id);
            kept.extend(row.successor);
        }
        let lease = if let Tenure::Leased(lease) = self.tenure { lease } else { Duration::ZERO };
        Closing { ids, outcomes, kept: Vec::from_iter(kept), lease, stopped: STOPPED }
    }

    /// Returns whether closing the rows takes only one statement, which the guard can then run.
    pub(super) fn closes_at_once(&self) -> bool {
        self.rows.iter().all(|row| row.failed_row.is_none() && !row.may_take_key && row.revision.is_none())
    }

    /// Closes rows. Fails with `Superseded` if one is already closed, or has another revision and no call `was_made`.
    pub(super) async fn close<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        Closing { ids, outcomes, kept, lease, .. }: &Closing,
        was_made: bool,
    ) -> Result<(), Failure> {
        for row in &self.rows[..ids.len()] {
            if let Some(failed) = row.failed_row {
                Box::pin(transitions::release_failed_job::<DB>(connection, failed, row.id)).await?;
            }
        }
        if self.rows.iter().any(|row| row.may_take_key || row.revision.is_some()) {
            // Closing must see a key that a row has taken, or that would stay blocked.
            transitions::lock_for_closing::<DB>(connection, ids).await?;
        }
        for row in self.rows[..ids.len()].iter().filter(|_| !was_made) {
            if !may_run::has_revision::<DB>(connection, row.id, row.revision)
                .timed::<DB>("checking held messages")
                .await?
            {
                return Err(superseded());
            }
        }
        let were_open = transitions::close_applied::<DB>(connection, ids, outcomes, kept, *lease).await?;
        were_open.ok_or_else(superseded)
    }
}
