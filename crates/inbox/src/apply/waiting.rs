//! Checks and closes the rows of a batch whose messages come from the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::rate_gate::Place;
use crate::api::{HandlerSpec, Store};
use crate::db::ConsumerId;
use crate::failure::{Failure, FailureKind};
use crate::waiting::may_run::LeaseToken;
use crate::waiting::order_keys::UNIT_KEYS_END;
use crate::waiting::{
    APPLIED_ELSEWHERE, DIRECT_SOURCE, NO_UNIT, REPLAYED, STALE, WaitingRow, may_run, transitions,
};
use handstamp_flow::waiting::{Rank, Route, RunMode};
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
    /// They run ahead of their schedule, because a later message waits for them.
    Preceding,
    /// The caller runs them whatever their state.
    Unchecked,
}

/// What a transaction needs to know about a waiting message.
#[derive(Clone, Debug)]
pub struct BatchRow {
    pub rank: Rank,
    pub source: Arc<str>,
    /// See [`WaitingRow::unit`].
    pub unit: Option<i32>,
    /// `None` if it is ordered with no other message.
    pub route: Option<Route>,
    /// The row that this worker runs after it.
    pub successor: Option<i64>,
    /// Set if its handler has a rate limit.
    pub place: Option<Arc<Place>>,
    replays: i32,
    pub(super) has_failed: bool,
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
        let source = row.topic.as_deref().or(row.source.as_deref()).unwrap_or_default();
        let blocks_key = row.order_key.as_ref().is_some_and(|key| key[..] >= UNIT_KEYS_END[..]);
        let is_unordered = spec.options.order == Order::None
            || row.source.as_deref() == Some(DIRECT_SOURCE)
            || row.unit == Some(NO_UNIT)
            || (by_key && row.message_key.is_none() && (is_stored || row.topic.is_some()));
        Self {
            rank: row.rank,
            source: source.into(),
            unit: row.unit,
            route: (!is_unordered).then_some(if by_key && blocks_key {
                Route::WaitingWithItsKey
            } else {
                Route::Waiting
            }),
            successor: None,
            place: None,
            replays: row.replays,
            has_failed: row.has_failed(),
        }
    }
}

impl WaitingOrigin {
    pub(super) fn unchecked(id: i64) -> Self {
        let rank = Rank { id, level: 0 };
        let row = BatchRow {
            rank,
            source: "".into(),
            unit: None,
            route: None,
            successor: None,
            place: None,
            replays: 0,
            has_failed: false,
        };
        Self { rows: vec![row], tenure: Tenure::Unchecked }
    }

    pub(super) fn ids(&self) -> Vec<i64> {
        self.rows.iter().map(|row| row.rank.id).collect()
    }

    /// Fails with `Superseded` if an operator or another worker has changed one of the rows since it was read, or
    /// has made their unit back off.
    pub(super) async fn check<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        consumer: ConsumerId,
        mode: RunMode,
    ) -> Result<(), Failure> {
        let tokens: Vec<_> = self.rows.iter().map(|row| LeaseToken::new(row.replays, row.rank)).collect();
        let is_leased = self.tenure != Tenure::Preceding;
        if self.tenure == Tenure::Unchecked {
            return Ok(());
        }
        let first = &self.rows[0];
        // A batch that is passing a failed retry has caused the backoff itself.
        let may_back_off =
            is_leased && mode == RunMode::Apply && first.has_failed && first.route == Some(Route::Waiting);
        let may_run = may_run::are_unchanged::<DB>(connection, &self.ids(), &tokens, is_leased).await?
            && !(may_back_off && may_run::backs_off::<DB>(connection, consumer, first.rank.id).await?);
        may_run.then_some(()).ok_or_else(superseded)
    }

    /// Closes the rows that have a disposition. Fails with `Superseded` if one is already closed.
    pub(super) async fn close<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        dispositions: Vec<Disposition>,
    ) -> Result<(), Failure> {
        let outcome = |disposition| match disposition {
            Disposition::Applied => REPLAYED,
            Disposition::Stale => STALE,
            _ => APPLIED_ELSEWHERE,
        };
        let (ids, outcomes): (Vec<_>, Vec<_>) =
            self.ids().into_iter().zip(dispositions.into_iter().map(outcome)).unzip();
        let mut kept = BTreeSet::new();
        for row in &self.rows[..ids.len()] {
            kept.remove(&row.rank.id);
            kept.extend(row.successor);
        }
        let lease = if let Tenure::Leased(lease) = self.tenure { lease } else { Duration::ZERO };
        let were_open =
            transitions::close_applied::<DB>(connection, &ids, &outcomes, &Vec::from_iter(kept), lease)
                .await?;
        were_open.then_some(()).ok_or_else(superseded)
    }
}

fn superseded() -> Failure {
    Failure::new(FailureKind::Superseded, "another worker or an operator closed or changed the dead letter")
}
