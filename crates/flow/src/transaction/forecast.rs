//! Predicts whether a batch has only new keys.
//!
//! A plain INSERT searches the index once per key, and `ON CONFLICT` searches it twice. A wrong prediction costs a
//! rerun before any handler is called, and an error in the server's log.

/// The smallest batch whose claim is worth the risk.
const MIN_BATCH: usize = 200;
/// How many consecutive new keys the first prediction needs. Each wrong one multiplies this by eight.
const MIN_STREAK: usize = 2_000;

/// A handler's recent history of duplicates.
/// `lab throughput --only bulk` measures the database CPU time that it saves.
#[derive(Debug, Default)]
pub struct DuplicateForecast {
    streak: usize,
    misses: u32,
}

impl DuplicateForecast {
    /// Returns whether to claim this many keys on the assumption that all are new.
    #[must_use]
    pub fn expects_new(&self, keys: usize) -> bool {
        keys >= MIN_BATCH && self.streak >= MIN_STREAK.saturating_mul(8_usize.saturating_pow(self.misses))
    }

    /// Records a committed batch.
    pub fn committed(&mut self, keys: usize, had_duplicates: bool) {
        self.streak = if had_duplicates { 0 } else { self.streak.saturating_add(keys) };
    }

    /// Records a wrong prediction. Concurrent ones count once.
    pub fn missed(&mut self) {
        self.misses += u32::from(self.expects_new(MIN_BATCH));
        self.streak = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_duplicates_cause_few_wrong_predictions() {
        let (mut forecast, mut wrong) = (DuplicateForecast::default(), 0);
        for has_duplicate in (1..10_000).map(|batch| batch % 100 == 0) {
            if has_duplicate && forecast.expects_new(1_000) {
                forecast.missed();
                wrong += 1;
            }
            forecast.committed(1_000, has_duplicate);
        }
        assert_eq!(wrong, 2);
    }
}
