//! The kill schedule.

use std::time::Duration;

use handstamp_sim::random::Random;

const MIN_PAUSE: u64 = 1_000;
const MAX_PAUSE: u64 = 8_000;

/// Returns how long each consumer works before it is killed. All variants of a run share the schedule.
pub fn pauses(seed: u64, run: u64, kills: usize) -> Vec<Duration> {
    let mut random = Random::new(seed.wrapping_add(run));
    (0..kills).map(|_| Duration::from_millis(random.between(MIN_PAUSE, MAX_PAUSE))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_has_its_own_deterministic_schedule() {
        assert_eq!(pauses(1, 1, 20), pauses(1, 1, 20));
        assert_ne!(pauses(1, 1, 20), pauses(1, 2, 20));
    }

    #[test]
    fn kills_are_one_to_eight_seconds_apart() {
        let pauses = pauses(7, 1, 1_000);
        assert!(
            pauses.iter().all(|pause| (1..=8).contains(&pause.as_secs()) && *pause <= Duration::from_secs(8))
        );
        assert!(pauses.iter().any(|pause| *pause < Duration::from_secs(2)), "none is short");
        assert!(pauses.iter().any(|pause| *pause > Duration::from_secs(7)), "none is long");
    }
}
