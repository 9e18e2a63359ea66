//! Locks a batch's ordering units.

use std::time::Duration;

use super::{Batch, Origin, Task};
use crate::api::{HandlerSpec, Store};
use crate::db::Timed as _;
use crate::failure::{CancelCause, Failure};
use crate::transaction::claim::UnitWait;
use crate::waiting::NO_UNIT;
use handstamp_core::message::Message;
use handstamp_flow::Order;
use handstamp_flow::waiting::{Route, UnitLocks};

/// How long a live batch keeps its connection while a retry has its unit. That outlasts a batch, and ends before
/// PostgreSQL looks for a deadlock.
const SHARED_PATIENCE: Duration = Duration::from_millis(500);
/// How long a retry waits for the running calls of its unit. No new one starts meanwhile.
const EXCLUSIVE_PATIENCE: Duration = Duration::from_secs(4);

/// The ordering units of a batch that calls the handler.
#[derive(Default)]
pub(super) struct BatchUnits {
    pub(super) locks: UnitLocks,
    /// The index of each message that is ordered with others, and its locks.
    messages: Vec<(usize, u64)>,
}

/// FNV-1a, which every process and version computes alike. Units that collide only wait for each other.
fn hash(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// Returns the unit to store with a queue's message.
pub(super) fn of_queue(origin: &Origin, index: usize) -> i32 {
    let Origin::Queue(queue) = origin else { return NO_UNIT };
    queue.units.get(index).and_then(Option::as_ref).map_or(NO_UNIT, |unit| unit_of(unit))
}

pub(super) fn unit_of(name: &[u8]) -> i32 {
    (hash(name) >> 1).cast_signed()
}

impl BatchUnits {
    pub(super) fn of(spec: &HandlerSpec, batch: &Batch, messages: &[&Message]) -> Self {
        let mut units = Self::default();
        let order = spec.options.order;
        if order == Order::None || batch.only_stores(spec) || !matches!(batch.task, Task::Apply) {
            return units;
        }
        // An early message does not block its key, and is too common to stop the other keys of its partition.
        let locks_keys =
            order == Order::Key && spec.versions.is_some_and(|guard| guard.versions.start().is_some());
        for (index, message) in messages.iter().enumerate() {
            let key = message.ordering_key();
            let place = match &batch.origin {
                Origin::Direct => None,
                Origin::Log(_) => message.position().map(|at| (&*at.topic, Some(at.partition), Route::Live)),
                Origin::Queue(queue) => {
                    Some((&*queue.name, Some(of_queue(&batch.origin, index)), Route::Live))
                }
                Origin::Waiting(waiting) => {
                    waiting.rows.get(index).and_then(|row| Some((&*row.source, row.unit, row.route?)))
                }
            };
            if let Some((source, unit, route)) = place.filter(|(_, unit, _)| *unit != Some(NO_UNIT)) {
                let source_hash = hash(source.as_bytes());
                let locked = key.filter(|_| locks_keys).map(hash).or(unit.map(i32::cast_unsigned));
                units.locks = units.locks.with(source_hash, locked, route.access());
                let slots = UnitLocks::default().with(source_hash, locked, route.access()).slots;
                units.messages.push((index, slots));
            }
        }
        units
    }

    pub(super) fn first_with_lock(&self, number: u32) -> usize {
        self.messages.iter().find(|(_, slots)| slots >> number & 1 == 1).map_or(0, |(index, _)| *index)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the locks that the claim can take. An exclusive one needs a statement of its own.
    pub(super) fn shared(&self) -> Option<UnitLocks> {
        Some(self.locks).filter(|locks| !self.is_empty() && !locks.is_exclusive)
    }

    pub(super) async fn lock<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        consumer: &str,
    ) -> Result<UnitWait, Failure> {
        let patience = match self.locks {
            UnitLocks { is_exclusive: true, .. } => EXCLUSIVE_PATIENCE,
            UnitLocks { slots, .. } if slots.is_power_of_two() => SHARED_PATIENCE,
            // The batch's other units must not wait.
            _ => Duration::ZERO,
        };
        DB::lock_units(connection, consumer, self.locks, patience)
            .timed::<DB>("locking an ordering unit")
            .await
    }
}

pub(super) fn waiting(cause: CancelCause) -> Failure {
    let text =
        "waiting for other messages of its ordering unit; `handstamp stats` counts those in the database";
    Failure::cancelled(cause, text)
}
