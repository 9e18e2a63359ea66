//! Proves that no row waits below an id, so that searches can start there.
//!
//! A transaction can commit a low id late. But it locks the table before it takes the id, so once all the writers that
//! were seen after an id was given out have ended, no lower one can appear.

use crate::Millis;

/// How many new ids justify listing the writers, which reads all of the server's locks.
const PROBE_IDS: i64 = 256;
const PROBE_INTERVAL: Millis = Millis(1_000);
/// How long floors last. This bounds the wait of a row that an operator inserts with an id of their own.
const LIFETIME: Millis = Millis(60_000);

/// The state of a table's sequence.
#[derive(Clone, Debug, Default)]
pub struct IdStatus {
    /// Changes with anything that can set the sequence back, such as a failover.
    pub epoch: String,
    pub last_id: i64,
    /// The transactions that were writing to the table after `last_id` was read, if they are known.
    pub writers: Option<Vec<String>>,
}

/// The lowest id that a waiting row can have, for each part of a table.
#[derive(Debug, Default)]
pub struct IdFloors {
    epoch: String,
    expires_at: Millis,
    /// No more rows will appear up to this id.
    settled: i64,
    /// The id that settles when `writers` have ended.
    pending: i64,
    writers: Vec<String>,
    probed_id: i64,
    probed_at: Millis,
    floors: Vec<i64>,
}

impl IdFloors {
    /// Returns the last id from which a status should list the writers.
    #[must_use]
    pub fn probe_from(&self, now: Millis) -> i64 {
        if !self.writers.is_empty() && self.probed_at + PROBE_INTERVAL <= now {
            0
        } else {
            self.probed_id + PROBE_IDS
        }
    }

    /// Records a status. Returns the id up to which a later snapshot has every row.
    pub fn observe(&mut self, now: Millis, status: IdStatus) -> i64 {
        if status.epoch != self.epoch || status.last_id < self.probed_id {
            *self = Self { epoch: status.epoch, ..Self::default() };
        }
        if self.expires_at <= now {
            self.floors.clear();
            self.expires_at = now + LIFETIME;
        }
        if let Some(writers) = status.writers {
            (self.probed_id, self.probed_at) = (status.last_id, now);
            if !self.writers.iter().any(|writer| writers.contains(writer)) {
                self.settled = if writers.is_empty() { status.last_id } else { self.pending };
                (self.pending, self.writers) = (status.last_id, writers);
            }
        }
        self.settled
    }

    /// Records the first waiting id of each part, from a snapshot that follows [`Self::observe`].
    pub fn raise(&mut self, firsts: &[Option<i64>]) {
        self.floors = firsts.iter().map(|first| first.unwrap_or(i64::MAX).min(self.settled + 1)).collect();
    }

    /// Returns the floors. A missing one is 0.
    #[must_use]
    pub fn get(&self) -> &[i64] {
        &self.floors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(epoch: &str, last_id: i64, writers: &[&str]) -> IdStatus {
        IdStatus {
            epoch: epoch.to_owned(),
            last_id,
            writers: Some(writers.iter().map(ToString::to_string).collect()),
        }
    }

    #[test]
    fn an_id_settles_when_its_writers_have_ended() {
        let mut floors = IdFloors::default();
        let steps: [(i64, &[&str]); 4] =
            [(300, &["a", "b"]), (600, &["a", "c"]), (900, &["c"]), (1_200, &[])];
        assert_eq!(
            steps.map(|(id, writers)| floors.observe(Millis(0), status("", id, writers))),
            [0, 0, 300, 1_200]
        );
        floors.raise(&[Some(7), Some(1_300), None]);
        assert_eq!(floors.get(), [7, 1_201, 1_201]);
    }

    #[test]
    fn floors_end_when_lower_ids_may_appear() {
        for (now, epoch, last_id) in [(0, "standby", 400), (0, "primary", 10), (60_000, "primary", 400)] {
            let mut floors = IdFloors::default();
            floors.observe(Millis(0), status("primary", 300, &[]));
            floors.raise(&[None]);
            floors.observe(Millis(now), status(epoch, last_id, &["a"]));
            assert_eq!(floors.get(), [0; 0]);
        }
    }
}
