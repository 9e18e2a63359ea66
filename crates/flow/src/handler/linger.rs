//! Decides which batches are small, and how long they linger for more messages, from how long statements queue for a CPU.

use std::time::Duration;

use crate::Millis;

/// How many times the queueing delay of one round trip a small batch waits. A small batch has about that many.
const ROUND_TRIPS: u64 = 8;
/// The limit of that wait, which adds to the latency of every small batch.
const MAX_GAP: Millis = Millis(10);
/// A batch is small if its calls would take fewer microseconds than this on an idle machine.
const SMALL_BATCH: u64 = 4_000;

/// How many microseconds of calls, at their current speed, lingering may put into one batch.
const MAX_BATCH: u64 = 20_000;

/// Estimates how long a handler's round trips queue, from the duration of BEGIN.
/// Its benchmark is `lab throughput --only steady_2000,steady_5000`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Linger {
    /// The shortest recent round trip, in microseconds. It rises slowly, in case the database has moved.
    fastest: u64,
    /// The moving average of the round trips, in microseconds.
    usual: u64,
    /// The moving average of a handler call, in microseconds.
    call: u64,
}

impl Linger {
    /// Records a committed transaction.
    pub(crate) fn observe(&mut self, round_trip: Duration, handlers: Millis, records: usize) {
        // A batch that skips all its records begins no transaction.
        if round_trip.is_zero() {
            return;
        }
        // The cap keeps one stall from dominating the average.
        let round_trip = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX).min(MAX_GAP.0 * 1_000);
        // The handlers' time is rounded down, by half a millisecond on average.
        let call = handlers.0.saturating_mul(1_000).saturating_add(500) / records.max(1) as u64;
        if self.fastest == 0 {
            *self = Self { fastest: round_trip, usual: round_trip, call };
        }
        self.fastest = round_trip.min(self.fastest + self.fastest.div_ceil(256));
        self.usual = (15 * self.usual + round_trip) / 16;
        self.call = self.call.saturating_mul(15).saturating_add(call) / 16;
    }

    /// Returns how long after a batch's start a small batch waits.
    pub(crate) fn gap(self) -> Millis {
        Millis(self.usual.saturating_sub(self.fastest) * ROUND_TRIPS / 1_000).min(MAX_GAP)
    }

    /// Returns the size below which a batch is small, or zero if batches are not spaced.
    pub(crate) fn min_records(self) -> usize {
        // A slow call probably waits for something other than a CPU.
        if self.gap() == Millis(0) || self.call >= SMALL_BATCH {
            return 0;
        }
        let unqueued_call = self.call * self.fastest / self.usual;
        let records = (SMALL_BATCH / unqueued_call.max(1)).min(MAX_BATCH / self.call.max(1));
        usize::try_from(records).unwrap_or(usize::MAX)
    }
}
